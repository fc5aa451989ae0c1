//! What the answers at the members' addresses mean for this node.

use metadata::ids::NodeId;
use metadata::lineage::Lineage;
use proto::admin::Identity;

#[derive(Debug)]
pub(super) enum Answer {
    Identified(Identity),
    /// Version 0.3.0 or older, with this secret.
    Old,
    OtherSecret,
    Silent,
}

/// What is at the addresses of the members in their place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// This cluster has taken over from that of this node.
    Successor(String),
    /// At that member's address.
    OtherCluster(NodeId),
    OtherSecret(NodeId),
    /// Another cluster of this registry is at that node's address, while this one has a quorum.
    Rival(NodeId, String),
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
            Finding::Rival(node, cluster) => format!(
                "cluster {cluster}, a restored or recovered form of this registry, runs at the address of node {node}; stop it, or move it"
            ),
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

/// The other clusters at the addresses of members.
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

/// Whether `other` was recovered from this cluster. If both were recovered from a third, the one that has more of its log wins.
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

/// Voters keep their quorum after another member was recovered without them. No drill may stop them.
pub(super) fn find_recovery(
    own: &Lineage,
    answers: &[(Option<NodeId>, Answer)],
) -> Option<Finding> {
    let (_, winner) = others(own, answers).find(|(_, other)| outranks(other, own))?;
    Some(Finding::Successor(winner.cluster_id.clone()))
}

/// A cluster that a recovery has set against this one, whichever would win. A restore drill is none.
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
