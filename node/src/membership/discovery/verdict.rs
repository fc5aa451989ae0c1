//! Interprets the responses from probing the members' addresses, to decide whether another cluster has replaced this
//! one.

use metadata::ids::NodeId;
use metadata::lineage::Lineage;
use proto::admin::Identity;

#[derive(Debug)]
pub(super) enum Answer {
    Identified(Identity),
    OtherSecret,
    Silent,
}

/// An unexpected node or cluster that was found at a member's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The cluster with this ID has replaced this node's cluster.
    Successor(String),
    /// A node of another cluster is at the address of this member.
    OtherCluster(NodeId),
    OtherSecret(NodeId),
    /// A peer with another secret is at the address of this member, and no voter of this node's cluster responds. The
    /// cluster has probably rotated its secret without this node.
    Expelled(NodeId),
    /// A restored or recovered copy of this registry runs at the given node's address, although this cluster still has
    /// a quorum.
    Rival(NodeId, String),
}

impl Finding {
    /// Describes the finding. Clients can see the text, so it must not contain addresses or file paths.
    pub(crate) fn describe(&self) -> String {
        match self {
            Finding::Successor(cluster) => {
                format!("this node's cluster was restored or recovered as cluster {cluster}")
            }
            Finding::OtherCluster(node) => {
                format!("a node of another cluster is at the address of node {node}")
            }
            Finding::Rival(node, cluster) => format!(
                "the address of node {node} is used by cluster {cluster}, which was created by \
                 restoring or recovering this registry; stop that cluster, or move it to another \
                 address"
            ),
            Finding::OtherSecret(node) | Finding::Expelled(node) => format!(
                "the peer at the address of node {node} has a different secret or CA; this node's \
                 log explains how to rejoin the cluster"
            ),
        }
    }
}

/// Returns true if `other` may have replaced this node's cluster. Either it descends from this cluster, or it has a
/// quorum and was restored from one of this cluster's ancestors.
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

/// Derives a finding from the probe responses. Each response is paired with the member whose address was probed, if
/// any.
///
/// A test restore has the same lineage as a real replacement. A cluster therefore only counts as a successor if it is
/// at a member's address and the old cluster shows no sign of life. A response from a learner without a quorum does not
/// count as a sign of life. If it did, two surviving edges would each conclude forever that the old cluster is alive.
pub(super) fn conclude(own: &Lineage, answers: &[(Option<NodeId>, Answer)]) -> Option<Finding> {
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
            Answer::OtherSecret => findings.extend(member.map(Finding::OtherSecret)),
            Answer::Identified(_) | Answer::Silent => {}
        }
    }
    findings.retain(|finding| !(may_live && matches!(finding, Finding::Successor(_))));
    let findings = findings.into_iter().map(|finding| match finding {
        Finding::OtherSecret(node) if !may_live => Finding::Expelled(node),
        finding => finding,
    });
    findings.min_by_key(|finding| match finding {
        Finding::Successor(_) => 0,
        Finding::Expelled(_) => 1,
        _ => 2,
    })
}

/// Finds the members' addresses at which a different cluster responded. Returns each such member's ID with that
/// cluster's lineage.
pub(super) fn others<'a>(
    own: &'a Lineage,
    answers: &'a [(Option<NodeId>, Answer)],
) -> impl Iterator<Item = (NodeId, &'a Lineage)> {
    answers
        .iter()
        .filter_map(|answer| match answer {
            (Some(node), Answer::Identified(peer)) => Some((*node, peer.lineage.as_ref()?)),
            _ => None,
        })
        .filter(|(_, other)| other.cluster_id != own.cluster_id)
}

/// Returns true if `other` takes precedence because it was recovered from this cluster. If both were recovered from the
/// same cluster, the higher log index at the time of recovery wins.
fn outranks(other: &Lineage, own: &Lineage) -> bool {
    let fork_of = |cluster_id: &str| {
        other
            .ancestors
            .iter()
            .find(|one| one.cluster_id == cluster_id)
    };
    if let Some(fork) = fork_of(&own.cluster_id) {
        return fork.was_recovered;
    }
    let is_ancestor = own
        .ancestors
        .iter()
        .any(|one| one.cluster_id == other.cluster_id);
    let forks = own
        .ancestors
        .iter()
        .rev()
        .find_map(|ours| Some((ours, fork_of(&ours.cluster_id)?)));
    forks
        .filter(|_| !is_ancestor)
        .is_some_and(|(ours, theirs)| {
            ours.was_recovered
                && theirs.was_recovered
                && (theirs.log_index, &other.cluster_id) > (ours.log_index, &own.cluster_id)
        })
}

/// Finds a cluster that replaces this one through `argosy recover`. The old voters may still have a quorum in that
/// case. Restored clusters are ignored, because a test restore must not stop a working cluster.
pub(super) fn find_recovery(
    own: &Lineage,
    answers: &[(Option<NodeId>, Answer)],
) -> Option<Finding> {
    let (_, winner) = others(own, answers).find(|(_, other)| outranks(other, own))?;
    Some(Finding::Successor(winner.cluster_id.clone()))
}

/// Finds a cluster that competes with this one after `argosy recover`, whichever of the two takes precedence. Clusters
/// restored from a backup are ignored.
pub(super) fn find_rival(own: &Lineage, answers: &[(Option<NodeId>, Answer)]) -> Option<Finding> {
    let (node, rival) =
        others(own, answers).find(|(_, other)| outranks(other, own) || outranks(own, other))?;
    Some(Finding::Rival(node, rival.cluster_id.clone()))
}

#[cfg(test)]
mod tests {
    use metadata::lineage::{self, Ancestor};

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
    fn of_two_recoveries_exactly_one_stays_and_a_restore_outranks_nothing() {
        let child = |parent: &Lineage, name: &str, fork, was_recovered| {
            let mut child = lineage::successor(
                parent.clone(),
                name.to_owned(),
                metadata::ids::LogIndex(fork),
                None,
            );
            child.ancestors.last_mut().unwrap().was_recovered = was_recovered;
            child
        };
        let root = Lineage {
            cluster_id: "root".to_owned(),
            ..Lineage::default()
        };
        let old = child(&root, "old", 1, true);
        let [ahead, behind, twin] =
            [("a", 9), ("b", 5), ("c", 5)].map(|(name, fork)| child(&old, name, fork, true));
        let (drill, again) = (
            child(&old, "drill", 99, false),
            child(&behind, "again", 7, true),
        );
        for (winner, loser) in [
            (&ahead, &behind),
            (&twin, &behind),
            (&behind, &old),
            (&again, &old),
            (&ahead, &again),
        ] {
            assert!(
                outranks(winner, loser) && !outranks(loser, winner),
                "{winner:?} {loser:?}"
            );
        }
        for production in [&old, &ahead] {
            assert!(!outranks(&drill, production) && !outranks(production, &drill));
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
        for letters in ["F", "P", "BV", "SV", "Sv", "QS"] {
            assert_eq!(
                conclusion(letters),
                Some(Finding::OtherCluster(NodeId(2))),
                "{letters}"
            );
        }
        assert_eq!(conclusion("sfx-V"), None);
    }

    #[test]
    fn another_secret_expels_a_node_only_if_no_voter_of_its_own_responds() {
        for letters in ["X-", "XE", "XF"] {
            assert_eq!(
                conclusion(letters),
                Some(Finding::Expelled(NodeId(2))),
                "{letters}"
            );
        }
        for letters in ["XV", "XQ"] {
            assert_eq!(
                conclusion(letters),
                Some(Finding::OtherSecret(NodeId(2))),
                "{letters}"
            );
        }
    }
}
