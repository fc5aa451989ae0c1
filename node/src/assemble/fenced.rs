//! Runs a node whose data directory is fenced, which means that it must not be used with the cluster. The node opens
//! none of its stores, and only reports the reason to clients, peers and operators.

use std::time::Duration;

use metadata::ids::LogIndex;
use runtime::Shutdown;
use storage::layout::fence;

use crate::assemble::StartupError;
use crate::assemble::enroll;
use crate::assemble::host::Host;
use crate::config::Config;
use crate::config::harmless::Harmless;
use crate::grpc::lobby::{self, Lobby};
use crate::host::local_socket::LocalSocket;
use crate::host::{address, credentials};
use crate::membership::{remedy, seeds};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REMEDY: &str = "The node keeps its data, and its log explains how to rejoin the cluster";

pub(crate) fn diverged(index: LogIndex, is_forgotten: bool) -> String {
    if is_forgotten {
        return "this node's cluster does not know it, for example because the voters' data was \
             reverted to a time before this node joined"
            .to_owned();
    }
    format!(
        "this node's applied history differs from the leader's at log index {index}, for example because other nodes were reverted"
    )
}

/// Waits while the data directory is fenced. Returns when an operator has lifted the fence or moved the data away.
pub(crate) async fn wait(config: &Config, host: &dyn Host) -> Result<(), StartupError> {
    let root = config.raw.node.data_dir.clone();
    let Some(reason) = fence::reason(&root)? else {
        return Ok(());
    };
    let mut own = config.clone();
    enroll::identify(&mut own)?;
    tracing::error!(
        reason,
        "this node is fenced, and serves nothing. {}",
        remedy::rejoin(config)
    );
    let (work, said) = (
        Shutdown::new(),
        format!("fenced: {}. {REMEDY}", input::printable(&reason)),
    );
    enroll::serve_probes(config, host, &work, format!("{said}\n")).await?;
    let credentials = credentials::of(&own, "").await?;
    let listener = host.listen_grpc(&config.raw.grpc.listen).await?;
    let loopback = listener.loopback_address();
    let lobby = Lobby::Fenced(said);
    let server = work.spawn(
        "serve gRPC while fenced",
        lobby::serve(
            listener,
            credentials.clone(),
            lobby,
            Harmless::of(&config.raw),
            work.token(),
        ),
    );
    if let Some(socket) = LocalSocket::open(config, loopback)? {
        let mut endpoints = address::local_endpoints(config, loopback);
        endpoints.extend(seeds::read(config).unwrap_or_default());
        socket.serve_with(move || endpoints.clone(), credentials, &work);
    }
    while fence::reason(&root)?.is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    enroll::close(&work, server).await;
    Ok(())
}
