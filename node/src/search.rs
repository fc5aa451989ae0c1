//! A node without a quorum asks who is at the addresses that it knows. It finds members that have moved, a successor of its
//! cluster, or peers with another secret. A node with a quorum asks only at the addresses of silent members, and only for a recovery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consensus::{Member, RaftNode};
use futures::future::join_all;
use metadata::ids::NodeId;
use metadata::lineage::{self, Lineage};
use metadata::log::{self, MetadataLog as _, Ownership};
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::view::MetadataView;
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::{IdentifyRequest, Identity};
use registry::Registry;
use runtime::{Job, Shutdown};
use tokio::sync::watch;
use trust::{ANY_NODE, Dialer, LiveCredentials};

use crate::config::Config;
use crate::{remedy, seeds};

const INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Enough for a new connection over a satellite link.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Debug)]
enum Answer {
    Identified(Identity),
    /// Version 0.3.0 or older, with this secret.
    Old,
    OtherSecret,
    Silent,
}

/// Why this node may never find its quorum again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// This cluster has taken over from that of this node.
    Successor(String),
    /// At that member's address.
    OtherCluster(NodeId),
    OtherSecret(NodeId),
}

impl Finding {
    /// Clients see it, so it names no address or file.
    pub(crate) fn describe(&self) -> String {
        match self {
            Finding::Successor(cluster) => {
                format!("this node's cluster was restored or recovered as cluster {cluster}")
            }
            Finding::OtherCluster(node) => {
                format!("a node of another cluster is at the address of node {node}")
            }
            Finding::OtherSecret(node) => format!(
                "the peer at the address of node {node} has a different secret or CA; this node's log says how it rejoins"
            ),
        }
    }
}

/// A descendant of this node's cluster, or a working branch that was restored from a backup of one of its ancestors.
fn succeeds(other: &Lineage, own: &Lineage, has_quorum: bool) -> bool {
    let descends = |child: &Lineage, parent: &Lineage| {
        child
            .ancestors
            .iter()
            .any(|one| one.cluster_id == parent.cluster_id)
    };
    descends(other, own)
        || (has_quorum && other.registry_id == own.registry_id && !descends(own, other))
}

/// `answers` come with the member whose address was asked, if any.
///
/// A restore drill has the same descent as a real successor. So one counts only at a member's address, and only while nothing shows
/// that the old cluster lives. Another learner without a quorum shows nothing: two edges would wait for each other for ever.
fn conclude(own: &Lineage, answers: &[(Option<NodeId>, Answer)]) -> Option<Finding> {
    let (mut findings, mut may_live) = (Vec::new(), false);
    for (member, answer) in answers {
        match answer {
            Answer::Identified(
                peer @ Identity {
                    lineage: Some(lineage),
                    ..
                },
            ) => {
                if lineage.cluster_id == own.cluster_id {
                    may_live |= peer.is_voter || peer.has_quorum;
                } else if let Some(member) = *member {
                    findings.extend(
                        succeeds(lineage, own, peer.has_quorum)
                            .then(|| Finding::Successor(lineage.cluster_id.clone())),
                    );
                    findings.push(Finding::OtherCluster(member));
                }
            }
            Answer::Old => may_live |= member.is_some(),
            Answer::OtherSecret => findings.extend(member.map(Finding::OtherSecret)),
            Answer::Identified(_) | Answer::Silent => {}
        }
    }
    findings.retain(|finding| !(may_live && matches!(finding, Finding::Successor(_))));
    findings
        .into_iter()
        .min_by_key(|finding| !matches!(finding, Finding::Successor(_)))
}

/// Voters keep their quorum after another member was recovered without them. No drill may stop them.
fn find_recovery(own: &Lineage, answers: &[(Option<NodeId>, Answer)]) -> Option<Finding> {
    answers.iter().find_map(|answer| match answer {
        (
            Some(_),
            Answer::Identified(Identity {
                lineage: Some(other),
                ..
            }),
        ) => {
            let mut ancestors = other.ancestors.iter();
            let is_recovered =
                ancestors.any(|one| one.cluster_id == own.cluster_id && one.was_recovered);
            is_recovered.then(|| Finding::Successor(other.cluster_id.clone()))
        }
        _ => None,
    })
}

async fn identify(dialer: &Dialer, address: &str) -> Answer {
    let call = async {
        let channel = match dialer
            .connect(dialer.endpoint(address, ANY_NODE).ok()?)
            .await
        {
            Ok(channel) => channel,
            Err(error) => return trust::refused_certificate(&error).map(|_| Answer::OtherSecret),
        };
        match EnrollmentClient::new(channel)
            .identify(IdentifyRequest {})
            .await
        {
            Ok(reply) => Some(Answer::Identified(reply.into_inner())),
            Err(status) => (status.code() == tonic::Code::Unimplemented).then_some(Answer::Old),
        }
    };
    let answer = tokio::time::timeout(CALL_TIMEOUT, Box::pin(call)).await;
    answer.ok().flatten().unwrap_or(Answer::Silent)
}

struct Search {
    config: Config,
    raft: Arc<RaftNode>,
    registry: Arc<Registry>,
    credentials: LiveCredentials,
}

/// The latest finding.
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
    };
    let (finding, receiver) = watch::channel(None);
    let mut job = Job::new(work, "peer-search", "search for peers", IDLE_INTERVAL);
    work.background("search for peers", async move {
        loop {
            let look = async {
                let found = if search.is_due() {
                    search.round().await
                } else {
                    None
                };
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

    /// An only voter looks for every member, since it never loses its quorum when they move.
    fn misses(&self, node: NodeId) -> bool {
        if self.is_only_voter() {
            return node != self.raft.node_id()
                && self
                    .raft
                    .silence(node)
                    .is_none_or(|silence| silence > INTERVAL);
        }
        // Edges are offline for days, and no cluster is recovered from one.
        let is_edge =
            |view: &dyn MetadataView| {
                Ok(query::node(view, node)?
                    .is_some_and(|known| known.profile.blobs == BlobDuty::Cache))
            };
        !self.registry.responds(node) && matches!(log::read(&*self.raft, is_edge), Ok(false))
    }

    fn is_due(&self) -> bool {
        !self.raft.has_quorum()
            || self
                .raft
                .status()
                .members
                .iter()
                .any(|member| self.misses(member.node))
    }

    /// A recovered cluster that finds the bucket's owner alive is fenced itself, so the owner must stay.
    fn may_own_bucket(&self) -> bool {
        self.registry.has_bucket()
            && self.raft.ownership() != Ownership::Fenced
            && matches!(log::read(&*self.raft, bucket::in_use), Ok(Some(_)))
    }

    async fn round(&self) -> Option<Finding> {
        let own = log::read(&*self.raft, lineage::of).ok()??;
        let dialer = match &self.credentials.get().secret {
            Some(secret) => seeds::dialer(secret, self.credentials.network()).ok()?,
            None => Dialer::live(&self.credentials),
        };
        // A member that has moved is known at its registered address only once it has responded there.
        let registered = log::read(&*self.raft, query::nodes).ok()?.into_iter();
        let mut members = Vec::from_iter(
            self.raft
                .status()
                .members
                .into_iter()
                .map(|member| (member.node, member.grpc_address)),
        );
        members.extend(registered.map(|known| (known.node, known.grpc_address)));
        members.retain(|(node, address)| {
            *node != self.raft.node_id() && *address != self.config.grpc_advertise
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
        let recovery = find_recovery(&own, &answers).filter(|_| !self.may_own_bucket());
        recovery.or_else(|| {
            conclude(&own, &answers).filter(|_| !self.raft.has_quorum() && !self.is_only_voter())
        })
    }

    /// Tries this peer's address, and those at which it reaches the others.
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
            remedy::quoted(&crate::credentials::secret_file(
                &self.config,
                &self.config.raw.node.data_dir,
            )),
        );
        match finding {
            // The fence says the rest.
            Finding::Successor(_) => {}
            Finding::OtherCluster(_) => {
                tracing::warn!(reason, "failed to find this node's cluster")
            }
            Finding::OtherSecret(_) => tracing::warn!(
                reason,
                "failed to find this node's cluster. If its secret was rotated, or it was restored, copy the new secret to {secret}. \
                 A restored cluster also needs the node to be empty. {}",
                remedy::rejoin(&self.config)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::lineage::Ancestor;

    use super::*;

    /// A letter for each address; in upper case, it is a member's.
    fn conclusion(letters: &str) -> Option<Finding> {
        let lineage = |cluster: &str, parent: &str| Lineage {
            cluster_id: cluster.to_owned(),
            registry_id: if cluster == "foreign" {
                cluster
            } else {
                "first"
            }
            .to_owned(),
            ancestors: vec![Ancestor {
                cluster_id: parent.to_owned(),
                ..Ancestor::default()
            }],
        };
        let peer = |cluster, parent, is_voter, has_quorum| {
            Answer::Identified(Identity {
                lineage: Some(lineage(cluster, parent)),
                is_voter,
                has_quorum,
                ..Identity::default()
            })
        };
        let answer = |letter: char| match letter.to_ascii_lowercase() {
            's' => peer("next", "ours", true, true),
            'b' => peer("next", "first", true, true),
            'p' => peer("first", "", true, true),
            'f' => peer("foreign", "", true, true),
            'v' => peer("ours", "", true, false),
            'e' => peer("ours", "", false, false),
            'q' => peer("ours", "", false, true),
            'o' => Answer::Old,
            'x' => Answer::OtherSecret,
            _ => Answer::Silent,
        };
        let answers = letters
            .chars()
            .map(|letter| (letter.is_uppercase().then_some(NodeId(2)), answer(letter)));
        conclude(&lineage("ours", "first"), &Vec::from_iter(answers))
    }

    #[test]
    fn only_a_recovery_at_a_members_address_stops_a_quorum() {
        let own = Lineage {
            cluster_id: "ours".to_owned(),
            ..Lineage::default()
        };
        for (member, was_recovered) in [
            (Some(NodeId(2)), true),
            (Some(NodeId(2)), false),
            (None, true),
        ] {
            let mut next = lineage::successor(
                own.clone(),
                "next".to_owned(),
                metadata::ids::LogIndex(1),
                None,
            );
            next.ancestors[0].was_recovered = was_recovered;
            let answer = Answer::Identified(Identity {
                lineage: Some(next),
                ..Identity::default()
            });
            assert_eq!(
                find_recovery(&own, &[(member, answer)]).is_some(),
                member.is_some() && was_recovered
            );
        }
    }

    #[test]
    fn a_successor_counts_only_at_a_members_address_and_when_the_old_cluster_is_gone() {
        for letters in ["S", "S-", "XFS", "ES", "B"] {
            assert_eq!(
                conclusion(letters),
                Some(Finding::Successor("next".to_owned())),
                "{letters}"
            );
        }
        for letters in ["F", "P", "BV", "SV", "Sv", "QS", "SO"] {
            assert_eq!(
                conclusion(letters),
                Some(Finding::OtherCluster(NodeId(2))),
                "{letters}"
            );
        }
        assert_eq!(conclusion("X-"), Some(Finding::OtherSecret(NodeId(2))));
        assert_eq!(conclusion("sfx-V"), None);
    }
}
