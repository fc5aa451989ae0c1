//! Probes the known peer addresses to find out which nodes are running there.
//!
//! A node without a quorum probes all of them. It may find members that have moved, a cluster that has replaced its
//! own, or peers with a different secret. A node with a quorum probes unreachable and removed members, to detect a
//! cluster that was recovered without it.

mod verdict;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consensus::{Member, RaftNode};
use futures::future::join_all;
use metadata::ids::NodeId;
use metadata::lineage::{self, Lineage};
use metadata::log::{self, MetadataLog as _, Ownership};
use metadata::profile::BlobDuty;
use metadata::view::MetadataView;
use metadata::{former_members, query};
use parking_lot::Mutex;
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::{IdentifyRequest, Identity};
use registry::Registry;
use runtime::{Job, Shutdown};
use tokio::sync::watch;
use trust::{ANY_NODE, Cause, Dialer, LiveCredentials};

pub(crate) use self::verdict::Finding;
use self::verdict::{Answer, conclude, find_recovery, find_rival, others};
use crate::config::Config;
use crate::membership::{remedy, seeds};

const INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const FORMER_INTERVAL: Duration = Duration::from_secs(15);
/// The timeout for probing one address. It is long enough to open a connection over a satellite link.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);

async fn identify(dialer: &Dialer, address: &str) -> Answer {
    let call = async {
        let channel = match dialer
            .connect(dialer.endpoint(address, ANY_NODE).ok()?)
            .await
        {
            Ok(channel) => channel,
            // An expired certificate or a wrong clock is no sign of another secret.
            Err(error) => {
                let is_foreign = matches!(
                    Cause::of(&error)?,
                    Cause::UnknownIssuer | Cause::SelfSigned | Cause::BadCertificate(_)
                );
                return is_foreign.then_some(Answer::OtherSecret);
            }
        };
        let reply = EnrollmentClient::new(channel)
            .identify(IdentifyRequest {})
            .await;
        Some(Answer::Identified(reply.ok()?.into_inner()))
    };
    let answer = tokio::time::timeout(CALL_TIMEOUT, Box::pin(call)).await;
    answer.ok().flatten().unwrap_or(Answer::Silent)
}

struct Search {
    config: Config,
    raft: Arc<RaftNode>,
    registry: Arc<Registry>,
    credentials: LiveCredentials,
    /// The ID of a restored or recovered cluster that was seen while this cluster still had a quorum. The other cluster
    /// is assumed to be a test of the restore procedure. It does not count as this cluster's replacement, even if this
    /// cluster loses its quorum later.
    drill: Mutex<Option<String>>,
}

/// Returns the evidence that the cluster has expelled this node, or `None` if there is none.
pub(crate) fn expulsion(finding: &watch::Receiver<Option<Finding>>) -> Option<String> {
    let finding = finding.borrow();
    let expelled = finding
        .as_ref()
        .filter(|found| matches!(found, Finding::Expelled(_)));
    expelled.map(Finding::describe)
}

/// Starts the job that probes peer addresses, and returns a receiver for its latest finding.
pub(crate) fn start(
    config: &Config,
    raft: &Arc<RaftNode>,
    registry: &Arc<Registry>,
    credentials: &LiveCredentials,
    work: &Shutdown,
) -> watch::Receiver<Option<Finding>> {
    let search = Search {
        config: config.clone(),
        raft: raft.clone(),
        registry: registry.clone(),
        credentials: credentials.clone(),
        drill: Mutex::default(),
    };
    let (finding, receiver) = watch::channel(None);
    let mut job = Job::new(work, "peer-search", "search for peers", IDLE_INTERVAL);
    work.background("search for peers", async move {
        let (mut rival, mut rival_due) = (None, runtime::now());
        loop {
            let look = async {
                let mut found = if search.is_due() {
                    search.round().await
                } else {
                    None
                };
                if found.is_none() && search.raft.has_quorum() {
                    if runtime::now() >= rival_due {
                        rival = search.ask_former_members().await;
                        rival_due = runtime::now() + FORMER_INTERVAL;
                    }
                    found.clone_from(&rival);
                }
                // A node stays expelled while its peers are silent, and until it has a quorum again.
                if expulsion(&finding.subscribe()).is_some()
                    && !search.raft.has_quorum()
                    && !matches!(found, Some(Finding::Successor(_)))
                {
                    return;
                }
                if finding.send_replace(found.clone()) != found {
                    found.iter().for_each(|found| search.report(found));
                }
            };
            job.observe(look).await;
            if search.is_due() {
                job.run_next_in(INTERVAL);
            }
        }
    });
    receiver
}

impl Search {
    fn is_only_voter(&self) -> bool {
        self.raft.sole_voter() == Some(self.raft.node_id())
    }

    /// Returns true if `node` is unreachable and its address should be probed even though this node has a quorum.
    fn misses(&self, node: NodeId) -> bool {
        // Skip edges, because they can be offline for days and a cluster is never recovered from an edge. A sole voter
        // still probes them, to find edges whose address has changed.
        let is_skipped = |view: &dyn MetadataView| {
            let is_edge = query::node(view, node)?
                .is_some_and(|known| known.profile.blobs == BlobDuty::Cache);
            Ok(is_edge && !self.is_only_voter())
        };
        !self.registry.responds(node) && matches!(log::read(&*self.raft, is_skipped), Ok(false))
    }

    /// Returns true if this node has no quorum, or if `misses` selects an unreachable node for probing. It checks
    /// registered nodes rather than Raft members, because the nodes lost in a recovery stay registered.
    fn is_due(&self) -> bool {
        let registered = log::read(&*self.raft, query::nodes).unwrap_or_default();
        !self.raft.has_quorum() || registered.iter().any(|known| self.misses(known.node))
    }

    /// Returns true if this cluster may still own its bucket. This cluster must then keep running, because a recovered
    /// cluster is locked out of the bucket while the owner is alive.
    fn may_own_bucket(&self) -> bool {
        self.registry.has_bucket()
            && self.raft.ownership() != Ownership::Fenced
            && matches!(log::read(&*self.raft, bucket::in_use), Ok(Some(_)))
    }

    fn dialer(&self) -> Option<Dialer> {
        match &self.credentials.get().secret {
            Some(secret) => seeds::dialer(secret, self.credentials.network()).ok(),
            None => Some(Dialer::live(&self.credentials)),
        }
    }

    /// Probes the addresses of removed members for a competing cluster. Such a cluster is reported, but does not stop
    /// this node. Somebody may run `argosy recover` on an old disk weeks later, and that must not stop the cluster that
    /// has served in the meantime.
    async fn ask_former_members(&self) -> Option<Finding> {
        let former = log::read(&*self.raft, former_members::to_watch).ok()?;
        if former.is_empty() {
            return None;
        }
        let own = log::read(&*self.raft, lineage::of).ok()??;
        let dialer = &self.dialer()?;
        let calls = former.into_iter().map(|member| async move {
            let answer = identify(dialer, &member.grpc_address).await;
            (Some(NodeId(member.node_id)), answer)
        });
        find_rival(&own, &join_all(calls).await)
    }

    async fn round(&self) -> Option<Finding> {
        let own = log::read(&*self.raft, lineage::of).ok()??;
        let dialer = self.dialer()?;
        // Probe the registered addresses too. Raft only uses a moved member's new address after the member has
        // responded there.
        let registered = log::read(&*self.raft, query::nodes).ok()?.into_iter();
        let mut members = Vec::from_iter(
            self.raft
                .status()
                .members
                .into_iter()
                .map(|member| (member.node, member.grpc_address)),
        );
        members.extend(registered.map(|known| (known.node, known.grpc_address)));
        let unasked = self.raft.unasked_edges();
        members.retain(|(node, address)| {
            let is_asked = !unasked.contains(node) || self.misses(*node);
            is_asked && *node != self.raft.node_id() && *address != self.config.grpc_advertise
        });
        let mut addresses = seeds::read(&self.config).unwrap_or_default();
        if self.raft.has_quorum() && !self.is_only_voter() {
            addresses.clear();
            members.retain(|(node, _)| self.misses(*node));
        }
        addresses.extend(members.iter().map(|(_, address)| address.clone()));
        let ask = async |address: &String| {
            let answer = identify(&dialer, address).await;
            if let Answer::Identified(peer) = &answer
                && peer
                    .lineage
                    .as_ref()
                    .is_some_and(|lineage| lineage.cluster_id == own.cluster_id)
            {
                self.follow(address, peer).await;
            }
            let member = members.iter().find(|(_, known)| known == address);
            (member.map(|(node, _)| *node), answer)
        };
        let answers = join_all(addresses.iter().map(ask)).await;
        self.judge(&own, &answers)
    }

    fn judge(&self, own: &Lineage, answers: &[(Option<NodeId>, Answer)]) -> Option<Finding> {
        if let Some(recovery) = find_recovery(own, answers).filter(|_| !self.may_own_bucket()) {
            return Some(recovery);
        }
        let mut drill = self.drill.lock();
        let rival = others(own, answers).find(|(_, other)| other.registry_id == own.registry_id);
        let rival = rival.map(|(node, other)| (node, other.cluster_id.clone()));
        if self.raft.has_quorum() || self.is_only_voter() {
            let (node, cluster_id) = rival?;
            *drill = Some(cluster_id.clone());
            return Some(Finding::Rival(node, cluster_id));
        }
        match conclude(own, answers)? {
            Finding::Successor(cluster_id) if drill.as_ref() == Some(&cluster_id) => {
                rival.map(|(node, _)| Finding::OtherCluster(node))
            }
            finding => Some(finding),
        }
    }

    /// Looks for moved members at this peer's address, and at the addresses that the peer has for the other members.
    async fn follow(&self, address: &str, peer: &Identity) {
        let known = peer
            .members
            .iter()
            .map(|member| (member.id, &*member.grpc_address));
        let candidates = BTreeSet::from_iter(known.chain([(peer.node_id, address)]));
        let member = |(node, address): (u64, &str)| Member {
            node: NodeId(node),
            grpc_address: address.to_owned(),
        };
        join_all(
            candidates
                .into_iter()
                .map(|one| self.raft.look_for(member(one))),
        )
        .await;
    }

    fn report(&self, finding: &Finding) {
        let (reason, secret) = (
            finding.describe(),
            remedy::quoted(&crate::host::credentials::secret_file(
                &self.config,
                &self.config.raw.node.data_dir,
            )),
        );
        match finding {
            // This case is logged when the node fences itself and stops serving.
            Finding::Successor(_) => {}
            Finding::Rival(..) => tracing::warn!(
                reason,
                "found a rival cluster that serves the same registry after a restore or recovery"
            ),
            Finding::OtherCluster(_) => {
                tracing::warn!(reason, "failed to find this node's cluster")
            }
            Finding::OtherSecret(_) | Finding::Expelled(_) => tracing::warn!(
                reason,
                "failed to find this node's cluster. If the cluster secret was rotated, or the \
                 cluster was restored, copy the new secret to {secret}. To join a restored \
                 cluster, this node also needs an empty data directory. {}",
                remedy::rejoin(&self.config)
            ),
        }
    }
}
