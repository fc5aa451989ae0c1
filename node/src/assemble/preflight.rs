//! What `argosy config check` verifies beyond the settings themselves: the files and addresses that they name.
//!
//! It changes nothing and works beside a running node, so it cannot tell that a port or the data directory is in use.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::path::Path;

use metadata::ids::NodeId;

use crate::assemble::StartupError;
use crate::assemble::security;
use crate::config::Config;
use crate::services::credentials;

/// # Errors
/// What `argosy serve` would refuse.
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

/// `[::]` means every address, also on a machine without IPv6.
pub(crate) fn reachable(listen: &str) -> Cow<'_, str> {
    match listen.strip_prefix("[::]") {
        Some(port) if TcpListener::bind("[::]:0").is_err() => format!("0.0.0.0{port}").into(),
        _ => listen.into(),
    }
}

/// The first address of that name which belongs to this machine.
fn bindable(listen: &str) -> io::Result<SocketAddr> {
    let mut outcome = Err(ErrorKind::AddrNotAvailable.into());
    for address in reachable(listen).to_socket_addrs()? {
        outcome = outcome.or_else(|_| TcpListener::bind((address.ip(), 0)).map(|_| address));
    }
    outcome
}

/// Its directory need not exist yet: systemd creates it when the service starts.
fn check_socket(path: &Path) -> Result<(), StartupError> {
    let checked = if path.is_file() || path.is_dir() {
        Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "it exists and is not a socket",
        ))
    } else {
        std::os::unix::net::SocketAddr::from_pathname(path).map(drop)
    };
    checked.map_err(refused("grpc.socket_file", &path.display().to_string()))
}
