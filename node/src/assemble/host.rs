//! Abstracts the machine that a node runs on: its wall clock, network and disks.
//!
//! [`System`] is the real machine. The simulator in `tests/simulation` has its own implementation, and starts nodes
//! with the same code.

use std::sync::Arc;

use async_trait::async_trait;
use runtime::Clock;
use storage::layout::DataDir;
use tokio::net::TcpListener;
use trust::link::{Network, Tcp};

pub use crate::assemble::stores::Stores;
use crate::config::Config;
use crate::grpc::server::GrpcSockets;
pub use crate::grpc::server::{GrpcListener, GrpcServer};
pub use crate::http::{HttpHandler, HttpListener, HttpServer};
use crate::startup_error::StartupError;

/// The real or simulated machine that a node runs on.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// Returns the wall clock. Monotonic time comes from tokio instead.
    fn clock(&self) -> Clock;

    /// Returns the network through which the node connects to other nodes.
    fn network(&self) -> Arc<dyn Network>;

    /// Opens the stores in a locked data directory. This call may block.
    ///
    /// # Errors
    ///
    /// Fails if a store is damaged or belongs to another data directory.
    fn open_stores(&self, config: &Config, directory: &DataDir) -> Result<Stores, StartupError>;

    /// Listens for gRPC connections on `address`.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use.
    async fn listen_grpc(&self, address: &str) -> Result<Box<dyn GrpcListener>, StartupError>;

    /// Listens for HTTP connections on `address`. `key` is the name of its setting, for error messages.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use.
    async fn listen_http(
        &self,
        key: &'static str,
        address: &str,
    ) -> Result<Box<dyn HttpListener>, StartupError>;
}

/// The real machine, which uses RocksDB for storage and TCP for the network.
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
        let configured = listen("grpc.listen", address).await?;
        Ok(Box::new(GrpcSockets::around(configured).await))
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
            // Raise the listen backlog, because the default of 128 drops connections during bursts. The kernel caps it
            // at `net.core.somaxconn`.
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
