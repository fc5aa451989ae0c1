//! Determines the node ID when `cluster.enroll` is set. The node reads it from its data directory, or asks its peers to
//! assign one.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use metadata::ids::NodeId;
use proto::admin::AssignIdRequest;
use proto::join::RedeemRequest;
use runtime::Shutdown;
use storage::error::StorageError;
use storage::layout::{assigned, unfinished};
use tokio::sync::watch;
use trust::{Bearer, ClusterSecret, Credentials, Invitation, LiveCredentials};

use crate::assemble::StartupError;
use crate::assemble::fronts;
use crate::assemble::host::{Host, HttpServer, System};
use crate::config::Config;
use crate::config::harmless::Harmless;
use crate::grpc::lobby::{self, Lobby};
use crate::host::local_socket::LocalSocket;
use crate::host::{address, credentials};
use crate::membership::seeds;

const RETRY: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The placeholder node ID in the certificate of a node that has not been assigned an ID yet.
const NO_ID: u64 = u64::MAX - 1;
const NO_CLUSTER: &str = "no known peer has the cluster's data; mount the old disk, or restore a backup or bucket (deploy/docs/restore.md)";

/// If `cluster.enroll` is set, reads the node ID from the data directory into `config`. Returns false if the directory
/// has no ID yet, in which case the node has to enroll first.
pub fn identify(config: &mut Config) -> Result<bool, StorageError> {
    let raw = &mut config.raw;
    if !raw.cluster.enroll {
        return Ok(true);
    }
    let Some((node, has_joined)) = assigned::owner(&raw.node.data_dir)? else {
        return Ok(false);
    };
    raw.node.id = node.0;
    let is_founding = !has_joined && assigned::is_founder(&raw.node.data_dir);
    raw.cluster.wait_for_init |= !is_founding;
    if !has_joined && !is_founding {
        // Ignore the configured members. Otherwise the node would wait for a majority of them, although they may all
        // have been replaced.
        raw.cluster.members.clear();
    }
    Ok(true)
}

/// Enrolls the node if necessary, and then calls [`identify`]. Enrolling waits for a cluster with a quorum, without a
/// timeout.
pub async fn run(config: &mut Config) -> Result<(), StartupError> {
    run_on(config, &System).await
}

/// Like [`run`], but on the given `Host`, which may be simulated.
pub async fn run_on(config: &mut Config, host: &dyn Host) -> Result<(), StartupError> {
    let root = config.raw.node.data_dir.clone();
    // If the directory is empty, wait for the volume further down, where `clusterctl` can query the node's status.
    if !matches!(assigned::owner(&root), Ok(None)) {
        await_volumes(config, host).await?;
    }
    if unfinished::path(&root).exists() {
        return Err(StartupError::Unfinished(root));
    }
    crate::assemble::fenced::wait(config, host).await?;
    if config.raw.cluster.enroll {
        assigned::finish_discarding(&root)?;
    }
    if !(config.raw.cluster.enroll && assigned::is_removed(&root)) {
        if identify(config)? {
            return Ok(());
        }
        assigned::require_empty(&root)?;
    }
    let work = Shutdown::with_clock(host.clock());
    let waits = "this node waits to join its cluster; see its log\n";
    serve_probes(config, host, &work, waits.to_owned()).await?;
    let reason = watch::Sender::new("starting".to_owned());
    let secret = await_secret(config, &reason).await?;
    let own = LiveCredentials::new(Credentials::issue(&secret, Bearer::Node(NO_ID))?)?;
    let listener = host.listen_grpc(&config.raw.grpc.listen).await?;
    let loopback = listener.loopback_address();
    let server = work.spawn(
        "serve gRPC while waiting to join",
        lobby::serve(
            listener,
            own.clone(),
            Lobby::Empty(reason.subscribe()),
            Harmless::of(&config.raw),
            work.token(),
        ),
    );
    let (endpoints, current) = watch::channel(address::local_endpoints(config, loopback));
    if let Some(socket) = LocalSocket::open(config, loopback)? {
        socket.serve_with(move || current.borrow().clone(), own, &work);
    }
    // Check the data directory on every attempt, because a volume with existing data may be mounted late.
    while assigned::is_removed(&root) || assigned::owner(&root)?.is_none() {
        let asked = match seeds::missing_volume(config) {
            Some(why) => Err(why),
            None => ask(config, host, &secret, &endpoints).await,
        };
        match asked {
            Ok((node, false)) if assigned::is_removed(&root) => {
                assigned::renew(&root, node)?;
                tracing::info!(
                    node_id = node.0,
                    "this node got a new node ID, and kept the blobs that it had stored under its \
                     old ID"
                );
            }
            Ok(_) if assigned::is_removed(&root) => wait(&reason, NO_CLUSTER.to_owned()).await,
            Ok((node, is_founder)) => {
                assigned::require_empty(&root)?;
                assigned::create(&root, node, is_founder)?;
                tracing::info!(node_id = node.0, is_founder, "got a node ID");
            }
            Err(why) => wait(&reason, why).await,
        }
    }
    close(&work, server).await;
    await_volumes(config, host).await?;
    crate::assemble::fenced::wait(config, host).await?;
    Ok(identify(config).map(drop)?)
}

/// Waits until the volumes that the node last used are mounted. The data below a mount point may be an old copy, and
/// serving it would undo acknowledged writes.
async fn await_volumes(config: &Config, host: &dyn Host) -> Result<(), StartupError> {
    let Some(reason) = seeds::missing_volume(config) else {
        return Ok(());
    };
    tracing::warn!(reason, "waiting for a volume");
    let work = Shutdown::with_clock(host.clock());
    let waits = "this node waits for a volume to be mounted; see its log\n";
    serve_probes(config, host, &work, waits.to_owned()).await?;
    while seeds::missing_volume(config).is_some() {
        tokio::time::sleep(RETRY).await;
    }
    if let Err(late) = work.close_and_wait(CLOSE_TIMEOUT).await {
        tracing::warn!(%late, "failed to stop serving probes in time");
    }
    Ok(())
}

/// Starts a plain HTTP server that responds with 503 and `reason` to every path except `/healthz`.
pub(crate) async fn serve_probes(
    config: &Config,
    host: &dyn Host,
    work: &Shutdown,
    reason: String,
) -> Result<(), StartupError> {
    let probes = Router::new()
        .route("/healthz", get(async || "ok\n"))
        .fallback(move || std::future::ready((StatusCode::SERVICE_UNAVAILABLE, reason.clone())));
    let listener = host
        .listen_http("http.listen", &config.raw.http.listen)
        .await?;
    let options = fronts::serve_options(config);
    drop(work.spawn(
        "serve probes",
        listener.serve(HttpServer::plain(probes, options, work.token())),
    ));
    Ok(())
}

/// Stops the temporary HTTP and gRPC servers, so that the node can listen on their ports.
pub(crate) async fn close(work: &Shutdown, lobby: tokio::task::JoinHandle<()>) {
    if work.close_and_wait(CLOSE_TIMEOUT).await.is_err() {
        lobby.abort();
        drop(lobby.await);
    }
}

async fn wait(reason: &watch::Sender<String>, why: String) {
    if reason.send_replace(why.clone()) != why {
        tracing::warn!(
            reason = why,
            "the data directory is empty; waiting to join the cluster"
        );
    }
    tokio::time::sleep(RETRY).await;
}

async fn await_secret(
    config: &Config,
    reason: &watch::Sender<String>,
) -> Result<ClusterSecret, StartupError> {
    let path = &config.raw.cluster.secret_file;
    while let Some(token) = credentials::pending_token(config)? {
        match redeem(&token).await {
            Ok(secret) => Invitation::redeemed(path, &secret)?,
            Err(RedeemError::Unreachable(why)) => wait(reason, why).await,
            Err(RedeemError::Refused(why)) => {
                return Err(StartupError::Join(format!(
                    "{why}; write a new token from `clusterctl member token` to {}",
                    path.display()
                )));
            }
        }
    }
    Ok(ClusterSecret::load(path)?)
}

pub(crate) enum RedeemError {
    Unreachable(String),
    Refused(String),
}

/// Exchanges a token for the cluster secret.
pub(crate) async fn redeem(token: &str) -> Result<ClusterSecret, RedeemError> {
    let (invitation, authority) =
        Invitation::read(token).map_err(|error| RedeemError::Refused(error.to_string()))?;
    let (request, mut failures) = (
        RedeemRequest {
            token: token.to_owned(),
            ..RedeemRequest::default()
        },
        Vec::new(),
    );
    let mut strangers = 0;
    for address in &invitation.addresses {
        match credentials::redeem(&authority, address, &request).await {
            Ok(secret) => return ClusterSecret::parse(&secret).map_err(RedeemError::Refused),
            Err(status) if credentials::may_pass(&status) => {
                strangers += usize::from(trust::refused_certificate(&status).is_some());
                failures.push(format!("{address}: {}", status.message()));
            }
            Err(status) => return Err(RedeemError::Refused(status.message().to_owned())),
        }
    }
    if strangers == failures.len() {
        return Err(RedeemError::Refused(trust::TokenError::Foreign.to_string()));
    } else if runtime::Clock::default().unix_ms() >= invitation.expires_unix_ms {
        return Err(RedeemError::Refused(
            "the join token has expired".to_owned(),
        ));
    }
    Err(RedeemError::Unreachable(failures.join("; ")))
}

/// Asks the peers for a node ID. Returns the ID and whether this node must bootstrap a new cluster, or an error with
/// the reason to keep waiting. A node only bootstraps if it is listed in `cluster.members` and every peer has confirmed
/// that it is empty too.
async fn ask(
    config: &Config,
    host: &dyn Host,
    secret: &ClusterSecret,
    endpoints: &watch::Sender<Vec<String>>,
) -> Result<(NodeId, bool), String> {
    let preferred = (!config.raw.cluster.members.is_empty()).then_some(config.raw.node.id);
    let dialer = &seeds::dialer(secret, host.network()).map_err(|error| error.to_string())?;
    let call = async |address: String| {
        let request = AssignIdRequest {
            grpc_address: config.grpc_advertise.clone(),
            preferred,
        };
        let reply = async {
            Ok::<_, String>(
                seeds::connect(&address, dialer)
                    .await?
                    .assign_id(request)
                    .await,
            )
        };
        (reply.await, address)
    };
    let mut replies = FuturesUnordered::from_iter(seeds::read(config)?.into_iter().map(call));
    let (mut failures, mut members) = (Vec::new(), Vec::new());
    while let Some((reply, address)) = replies.next().await {
        match reply.map(|reply| reply.map(|reply| reply.into_inner().node_id)) {
            Ok(Ok(Some(node))) => return Ok((NodeId(node), false)),
            Ok(Ok(None)) => {}
            Ok(Err(status)) => {
                failures.push(format!("{address}: {}", status.message()));
                members.push(address);
            }
            Err(why) => failures.push(format!("{address}: {why}")),
        }
    }
    // Point the local `clusterctl` at cluster members first, because they can report more than this node can.
    members.extend(address::local_endpoints(config, None));
    endpoints.send_replace(members);
    failures.sort();
    if !failures.is_empty() {
        return Err(failures.join("; "));
    }
    // Never bootstrap if the peers file has entries, because they prove that a cluster existed. A new cluster in its
    // place would be empty, and might have authentication off.
    preferred
        .filter(|_| {
            !config
                .raw
                .cluster
                .peers_file
                .metadata()
                .is_ok_and(|file| file.len() > 0)
        })
        .map(|node| (NodeId(node), true))
        .ok_or_else(|| NO_CLUSTER.to_owned())
}
