//! Checks the files and addresses that the configuration refers to, for `argosy config check`.
//!
//! The checks change nothing and must pass while the node is running, so they do not report a port or data directory
//! that is in use.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::path::Path;

use metadata::ids::NodeId;

use crate::assemble::StartupError;
use crate::assemble::security;
use crate::config::Config;
use crate::host::credentials;

/// Checks the configured files, data directory and listen addresses.
///
/// # Errors
///
/// Returns the error with which `argosy serve` would fail to start.
pub fn check(config: &Config) -> Result<(), StartupError> {
    let raw = &config.raw;
    credentials::check_files(config)?;
    security::check_files(config)?;
    raw.bucket
        .options()?
        .as_ref()
        .map(bucket::Store::open)
        .transpose()?;
    storage::layout::check(&raw.node.data_dir, NodeId(raw.node.id))?;
    let http = bindable(&raw.http.listen).map_err(refused("http.listen", &raw.http.listen))?;
    let grpc = bindable(&raw.grpc.listen).map_err(refused("grpc.listen", &raw.grpc.listen))?;
    let overlap =
        http.ip() == grpc.ip() || http.ip().is_unspecified() || grpc.ip().is_unspecified();
    if overlap && http.port() == grpc.port() && http.port() != 0 {
        let error = io::Error::new(ErrorKind::AddrInUse, "http.listen has the same port");
        return Err(refused("grpc.listen", &raw.grpc.listen)(error));
    }
    let metrics = &raw.telemetry.metrics_listen;
    if !metrics.is_empty() {
        bindable(metrics).map_err(refused("telemetry.metrics_listen", metrics))?;
    }
    check_socket(&raw.grpc.socket_file)
}

fn refused(key: &'static str, address: &str) -> impl FnOnce(io::Error) -> StartupError {
    let address = address.to_owned();
    move |source| StartupError::Listen {
        key,
        address,
        source,
    }
}

/// Returns the address to bind. On a machine without IPv6, `[::]` is replaced by `0.0.0.0`.
pub(crate) fn reachable(listen: &str) -> Cow<'_, str> {
    match listen.strip_prefix("[::]") {
        Some(port) if TcpListener::bind("[::]:0").is_err() => format!("0.0.0.0{port}").into(),
        _ => listen.into(),
    }
}

/// Resolves `listen` and returns the first address that this machine can bind.
fn bindable(listen: &str) -> io::Result<SocketAddr> {
    let mut outcome = Err(ErrorKind::AddrNotAvailable.into());
    for address in reachable(listen).to_socket_addrs()? {
        outcome = outcome.or_else(|_| TcpListener::bind((address.ip(), 0)).map(|_| address));
    }
    outcome
}

/// Checks that `path` is usable for a Unix socket. The parent directory need not exist yet, because systemd creates it
/// when the service starts.
fn check_socket(path: &Path) -> Result<(), StartupError> {
    let checked = if path.is_file() || path.is_dir() {
        Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "the path exists and is not a socket",
        ))
    } else {
        std::os::unix::net::SocketAddr::from_pathname(path).map(drop)
    };
    checked.map_err(refused("grpc.socket_file", &path.display().to_string()))
}
