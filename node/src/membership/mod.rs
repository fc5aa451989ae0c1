//! The membership tasks of a running node: it asks to join the cluster, saves its peers' addresses, and hands over its
//! vote and blobs before a Kubernetes scale-down.

pub(crate) mod discovery;
pub mod kubernetes;
pub mod remedy;
pub(crate) mod seeds;

use std::sync::Arc;
use std::time::Duration;

use autopilot::{Autopilot, AutopilotError, Platform};
use consensus::{Member, RaftNode};
use metadata::connectivity::Connectivity;
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::query;
use proto::admin::heal_client::HealClient;
use proto::admin::{AdmitRequest, RebalanceRequest};
use registry::Registry;
use replication::Replication;
use runtime::Age as _;
use runtime::{Job, Shutdown};
use storage::error::StorageError;
use storage::layout::assigned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trust::{Dialer, LiveCredentials};

use crate::config::Config;
use crate::membership::discovery::Finding;
use crate::membership::kubernetes::{ApiError, Scale, StatefulSet};

const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping node tries to read the StatefulSet's replica count, in order to tell a scale-down from a
/// restart.
const SCALE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct Membership {
    pub(crate) autopilot: Arc<Autopilot>,
    pub(crate) finding: watch::Receiver<Option<Finding>>,
    pub(crate) config: Arc<Config>,
    raft: Arc<RaftNode>,
    registry: Arc<Registry>,
    replication: Arc<Replication>,
    credentials: LiveCredentials,
    pub(super) stateful_set: Option<Arc<StatefulSet>>,
    retired: CancellationToken,
}

impl Membership {
    pub(crate) fn start(
        config: &Config,
        raft: &Arc<RaftNode>,
        (registry, replication): (&Arc<Registry>, &Arc<Replication>),
        credentials: &LiveCredentials,
        work: &Shutdown,
    ) -> Membership {
        let membership = Membership {
            autopilot: Autopilot::new(raft.clone(), work.clone()),
            finding: crate::membership::discovery::start(config, raft, registry, credentials, work),
            config: Arc::new(config.clone()),
            raft: raft.clone(),
            registry: registry.clone(),
            replication: replication.clone(),
            credentials: credentials.clone(),
            stateful_set: StatefulSet::of(config, work.clock()).map(Arc::new),
            retired: CancellationToken::new(),
        };
        membership.autopilot.start(Arc::new(membership.clone()));
        if config.raw.cluster.enroll {
            let mut job = Job::new(work, "enrollment", "stay enrolled", INTERVAL)
                .retrying(INTERVAL, RETRY_MAX)
                .delayed();
            let (membership, mut recorded) = (membership.clone(), None);
            let is_founder = assigned::is_founder(&config.raw.node.data_dir);
            work.background("stay enrolled", async move {
                loop {
                    job.run(Box::pin(
                        membership.stay_enrolled(is_founder, &mut recorded),
                    ))
                    .await;
                }
            });
        }
        membership
    }

    /// Waits until the cluster tells this removed node to rejoin under a new ID, and then marks the data directory as
    /// removed.
    pub(crate) async fn retired(&self) -> Result<(), StorageError> {
        self.retired.cancelled().await;
        assigned::mark_removed(&self.config.raw.node.data_dir)
    }

    /// Waits until this node's cluster is found to have been replaced by a restored or recovered cluster. Returns a
    /// message that says so.
    pub(crate) async fn superseded(&self) -> String {
        let mut finding = self.finding.clone();
        let found = finding
            .wait_for(|found| matches!(found, Some(Finding::Successor(_))))
            .await;
        match found.ok().and_then(|found| found.clone()) {
            Some(successor) => successor.describe(),
            None => std::future::pending().await,
        }
    }

    /// Records the cluster ID in the credentials, once the node has learnt it. Later calls have no effect.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        self.credentials.set_cluster(cluster_id);
    }

    async fn stay_enrolled(
        &self,
        is_founder: bool,
        recorded: &mut Option<Vec<String>>,
    ) -> Result<(), String> {
        let mut members = self.raft.status().members;
        let is_member = members
            .iter()
            .any(|member| member.node == self.raft.node_id());
        let unasked = self.raft.unasked_edges();
        members
            .retain(|member| member.node != self.raft.node_id() && !unasked.contains(&member.node));
        members.sort_by_key(|member| !member.is_voter);
        let peers = Vec::from_iter(members.into_iter().map(|member| member.grpc_address));
        if self.raft.is_removed() || !self.raft.has_quorum() {
            // A node that is already a member asks for admission only to find out whether it was removed, so a failed
            // request is not an error for that node. A lost quorum is reported elsewhere.
            let must_succeed = self.raft.is_removed() || !(is_member || is_founder);
            return self
                .ask_for_admission(peers)
                .await
                .or_else(|why| if must_succeed { Err(why) } else { Ok(()) });
        }
        if is_founder && self.raft.is_leader() {
            self.autopilot
                .enable_by_default()
                .await
                .map_err(|error| error.to_string())?;
        }
        let path = &self.config.raw.cluster.peers_file;
        if is_member && !path.as_os_str().is_empty() && recorded.as_ref() != Some(&peers) {
            let (file, data) = (path.clone(), self.config.raw.node.data_dir.clone());
            let addresses = peers.clone();
            let written = runtime::blocking(move || seeds::write(&file, &addresses, &data)).await;
            written
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| format!("{}: {error}", path.display()))?;
            *recorded = Some(peers);
        }
        Ok(())
    }

    async fn ask_for_admission(&self, peers: Vec<String>) -> Result<(), String> {
        let secret = self
            .credentials
            .get()
            .secret
            .clone()
            .ok_or("this node has no cluster secret")?;
        let cluster = log::read(&*self.raft, query::cluster).map_err(|error| error.to_string())?;
        let request = AdmitRequest {
            node_id: self.raft.node_id().0,
            grpc_address: self.config.grpc_advertise.clone(),
            cluster_id: cluster
                .map(|cluster| cluster.cluster_id)
                .unwrap_or_default(),
        };
        let (mut addresses, mut failures) = (seeds::read(&self.config)?, Vec::new());
        addresses.extend(peers);
        let dialer = seeds::dialer(&secret, self.credentials.network())
            .map_err(|error| error.to_string())?;
        for address in addresses {
            match async {
                Ok::<_, String>(
                    seeds::connect(&address, &dialer)
                        .await?
                        .admit(request.clone())
                        .await,
                )
            }
            .await
            {
                Ok(Ok(reply)) => {
                    if reply.get_ref().start_over {
                        self.retired.cancel();
                    }
                    return Ok(());
                }
                Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {
                    return Err(status.message().to_owned());
                }
                Ok(Err(status)) => failures.push(format!("{address}: {}", status.message())),
                Err(why) => failures.push(format!("{address}: {why}")),
            }
        }
        Err(format!("no peer admits this node: {}", failures.join("; ")))
    }

    /// Delays the shutdown of a pod that is being scaled away until the leader has demoted it and moved its blobs.
    /// Kubernetes stops all surplus pods at once, and they may be a majority of the voters.
    pub(crate) async fn leave_if_scaled_away(&self) {
        let Some(set) = &self.stateful_set else {
            return;
        };
        let (mut is_leaving, started) = (false, runtime::now());
        loop {
            match set.scale_while_stopping().await {
                Scale::Replicas(replicas)
                    if !set.is_surplus(&self.config.grpc_advertise, replicas) =>
                {
                    return;
                }
                Scale::Replicas(_) if !is_leaving => {
                    tracing::info!(
                        "this pod was scaled away; waiting until it is demoted and its blobs are \
                         copied to other nodes"
                    );
                    is_leaving = true;
                }
                Scale::Refused(error) | Scale::Unknown(error @ ApiError::NoAccount(_)) => {
                    return tracing::warn!(%error, "failed to check for a scale-down; this pod stops without waiting for its blobs to move");
                }
                Scale::Unknown(error) if started.age() > SCALE_TIMEOUT => {
                    return tracing::warn!(%error, "failed to check for a scale-down; this pod stops without waiting for its blobs to move");
                }
                Scale::Replicas(_) | Scale::Unknown(_) => {}
            }
            if self.has_handed_over() {
                return;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn has_handed_over(&self) -> bool {
        let node = self.raft.node_id();
        let is_drained = log::read(&*self.raft, |view| {
            Ok(
                query::node(view, node)?.is_none_or(|own| own.state.is_draining)
                    && query::needed_copies_on(view, node)?.blobs == 0,
            )
        });
        let is_drained = matches!(is_drained, Ok(true)) && !self.replication.is_any_comparing();
        self.raft.is_removed() || (!self.raft.is_voter(node) && is_drained)
    }
}

#[async_trait::async_trait]
impl Platform for Membership {
    fn connectivity(&self) -> Connectivity {
        self.registry.connectivity()
    }

    fn cannot_lead(&self, node: NodeId) -> bool {
        let report = self.replication.obstacles_of(node).unwrap_or_default();
        report.of_pushes.iter().any(|cause| cause.hinders_leading())
    }

    fn is_terminating(&self, node: NodeId) -> bool {
        let report = self.replication.obstacles_of(node).unwrap_or_default();
        report.of_pushes.iter().any(|cause| cause.is_departure())
    }

    async fn leaving(&self, members: &[Member]) -> autopilot::Result<Vec<NodeId>> {
        let Some(set) = &self.stateful_set else {
            return Ok(Vec::new());
        };
        let replicas = set
            .replicas()
            .await
            .map_err(|error| AutopilotError::Unavailable(error.to_string()))?;
        Ok(members
            .iter()
            .filter(|member| set.is_surplus(&member.grpc_address, replicas))
            .map(|member| member.node)
            .collect())
    }

    async fn rebalance(&self, node: NodeId) -> autopilot::Result<()> {
        let failed =
            |status: tonic::Status| AutopilotError::Unavailable(status.message().to_owned());
        let channel = rpc::Members::new(self.raft.clone(), Dialer::live(&self.credentials))
            .connect(node)
            .await
            .map_err(failed)?;
        let mut request = tonic::Request::new(RebalanceRequest {
            running: Some(true),
        });
        request.set_timeout(CALL_TIMEOUT);
        HealClient::new(channel)
            .rebalance(request)
            .await
            .map(drop)
            .map_err(failed)
    }
}
