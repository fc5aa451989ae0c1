//! What a node takes from its machine: the wall clock, the network and the disks.
//!
//! [`System`] is the real machine. The simulator in `tests/simulation` supplies another, and runs the same assembly on it.

use std::sync::Arc;

use async_trait::async_trait;
use runtime::Clock;
use storage::layout::DataDir;
use tokio::net::TcpListener;
use trust::link::{Network, Tcp};

pub use crate::assemble::stores::Stores;
use crate::config::Config;
pub use crate::grpc::server::{GrpcListener, GrpcServer};
pub use crate::http::{HttpHandler, HttpListener, HttpServer};
use crate::startup_error::StartupError;

/// A machine for a node.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// The wall clock. Monotonic time is tokio's.
    fn clock(&self) -> Clock;

    /// The way to other nodes.
    fn network(&self) -> Arc<dyn Network>;

    /// Opens the stores in a locked data directory. It may block.
    ///
    /// # Errors
    /// A store is damaged, or belongs to another directory.
    fn open_stores(&self, config: &Config, directory: &DataDir) -> Result<Stores, StartupError>;

    /// Opens the port for peers.
    ///
    /// # Errors
    /// The address is taken.
    async fn listen_grpc(&self, address: &str) -> Result<Box<dyn GrpcListener>, StartupError>;

    /// Opens a port for clients. `key` is the setting that names `address`.
    ///
    /// # Errors
    /// The address is taken.
    async fn listen_http(
        &self,
        key: &'static str,
        address: &str,
    ) -> Result<Box<dyn HttpListener>, StartupError>;
}

/// The operating system, with RocksDB and TCP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct System;

#[async_trait]
impl Host for System {
    fn clock(&self) -> Clock {
        Clock::default()
    }

    fn network(&self) -> Arc<dyn Network> {
        Arc::new(Tcp)
    }

    fn open_stores(&self, config: &Config, directory: &DataDir) -> Result<Stores, StartupError> {
        Stores::on_disk(config, directory)
    }

    async fn listen_grpc(&self, address: &str) -> Result<Box<dyn GrpcListener>, StartupError> {
        Ok(Box::new(listen("grpc.listen", address).await?))
    }

    async fn listen_http(
        &self,
        key: &'static str,
        address: &str,
    ) -> Result<Box<dyn HttpListener>, StartupError> {
        Ok(Box::new(listen(key, address).await?))
    }
}

async fn listen(key: &'static str, address: &str) -> Result<TcpListener, StartupError> {
    TcpListener::bind(&*crate::assemble::preflight::reachable(address))
        .await
        .and_then(|listener| {
            // The default of 128 drops a crowd's connections. The kernel caps this at `net.core.somaxconn`.
            rustix::net::listen(&listener, i32::MAX)?;
            Ok(listener)
        })
        .map_err(|source| {
            let address = address.to_owned();
            StartupError::Listen {
                key,
                address,
                source,
            }
        })
}
