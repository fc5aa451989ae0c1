//! Whether the leader still leads, found out in one round trip.
//!
//! A follower that reads asks the leader, and as many other voters as it takes, at the same moment T. The leader L answers
//! how far it has committed and who votes; every voter answers the newest vote that it has saved. When a majority has
//! saved no vote for a later leader than L, whatever anybody acknowledged or showed before T is at or before L's index.
//! "Later" is by [`LeaderId`], not by term: here one term may have several leaders.
//!
//! **Why.** Suppose that something behind the index was committed before T. L did not commit it, for L was asked after T
//! and never forgets what it has committed. Nor did an earlier leader: L has committed an entry of its own, and everything
//! earlier leaders committed is before that. So a later leader did. Take M, the first one after L that was elected before
//! T. A majority elected it, and each of them saved its vote before M heard of it, hence before T. That majority shares a
//! voter with the one that answered here. A voter's vote never goes back, so this one answered with M's or a later one,
//! and it did not: a contradiction.
//!
//! **The majorities share a voter** though voters may change. M's log has L's first own committed entry, as every later
//! leader's has, so up to there it is L's log; what follows was written by L, for nobody between them led before T. So M
//! was elected by voters that L's log names. L begins a change only when the last one is committed, and M has what is
//! committed: the voters that L answers with are M's or the next ones, and majorities of neighbours overlap. That is what
//! joint consensus is for, and why both sets count while a change is under way.
//!
//! **What it needs:**
//!
//! - L answers from Raft's own loop. Metrics follow later than acknowledgements, and than the vote that deposes L.
//! - L has led without a restart since it was elected. openraft starts a former leader as a follower.
//! - Votes are read from the log store, where they are before a candidate hears of them. One that is just being saved may
//!   show: that costs a round trip, no more. Pre-votes promise nothing and are not saved.
//! - The asking node's own vote is read after T, too, and counts only if L names it a voter. With three voters that makes
//!   L's answer enough.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use metadata::ids::{LogIndex, NodeId};
use openraft::RaftState;
use openraft::vote::RaftLeaderId as _;
use proto::raft as wire;
use tokio::sync::oneshot;

use crate::forward::Cluster;
use crate::log_store::LogAdapter;
use crate::network::convert::{self, Malformed};
use crate::types::{LeaderId, TypeConfig};

/// The voters: one set, or two while a change is under way.
pub(crate) type Configurations = Vec<BTreeSet<u64>>;

/// What one node answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Whom it last gave its vote.
    vote: LeaderId,
    /// What it knows as the leader that it voted for.
    leadership: Option<Leadership>,
}

/// What a leader answers that has committed an entry of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Leadership {
    committed: LogIndex,
    configurations: Configurations,
}

impl Standing {
    /// What this node answers now.
    pub(crate) async fn of(cluster: &Cluster, log: &LogAdapter) -> io::Result<Standing> {
        // The metrics spare followers the way through Raft's loop. Where they are wrong the reader learns less, nothing false.
        if cluster.is_leader()
            && let Some(standing) = Standing::of_leader(cluster).await
        {
            return Ok(standing);
        }
        let vote = log.saved_vote()?.map(|vote| vote.leader_id);
        Ok(Standing {
            vote: vote.unwrap_or_else(|| LeaderId::new(0, 0)),
            leadership: None,
        })
    }

    async fn of_leader(cluster: &Cluster) -> Option<Standing> {
        let (answer, answered) = oneshot::channel();
        // Not `with_raft_state`, which calls it an error when whoever asks is gone.
        let asked = cluster.raft.external_request(move |state| {
            let _ = answer.send(Standing::in_office(state));
        });
        asked.await.ok()?;
        answered.await.ok()?
    }

    fn in_office(state: &RaftState<TypeConfig>) -> Option<Standing> {
        let leader = state.vote_ref().leader_id;
        let committed = state.cluster_committed()?;
        let has_committed_its_own = committed.leader_id == leader;
        let membership = state.membership_state.effective().membership();
        (state.server_state.is_leader() && has_committed_its_own).then(|| Standing {
            vote: leader,
            leadership: Some(Leadership {
                committed: LogIndex(committed.index),
                configurations: membership.get_joint_config().clone(),
            }),
        })
    }

    /// Whether it leads and knows how far it has committed.
    pub(crate) fn leads(&self) -> bool {
        self.leadership.is_some()
    }

    /// The commit index of a leader that is the only voter.
    pub(crate) fn committed_alone(&self) -> Option<LogIndex> {
        let known = self.leadership.as_ref()?;
        is_majority(&known.configurations, |voter| voter == self.vote.node_id)
            .then_some(known.committed)
    }

    pub(crate) fn to_wire(&self, applied: LogIndex) -> wire::StandingResponse {
        let voters = |nodes: &BTreeSet<u64>| wire::Voters {
            nodes: nodes.iter().copied().collect(),
        };
        wire::StandingResponse {
            applied_index: applied.0,
            vote: Some(wire::Vote {
                term: self.vote.term,
                node: self.vote.node_id,
                committed: self.leads(),
            }),
            leadership: self.leadership.as_ref().map(|known| wire::Leadership {
                committed_index: known.committed.0,
                configurations: known.configurations.iter().map(voters).collect(),
            }),
        }
    }

    pub(crate) fn from_wire(message: wire::StandingResponse) -> Result<Standing, Malformed> {
        let leadership = message.leadership.map(|known| Leadership {
            committed: LogIndex(known.committed_index),
            configurations: known
                .configurations
                .into_iter()
                .map(|voters| voters.nodes.into_iter().collect())
                .collect(),
        });
        Ok(Standing {
            vote: convert::vote_from_wire(message.vote)?.leader_id,
            leadership,
        })
    }
}

/// The answers to one question, all of them given after it was asked.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    votes: BTreeMap<u64, LeaderId>,
    /// The latest leader that answered.
    leader: Option<(LeaderId, Leadership)>,
}

impl Answers {
    pub(crate) fn add(&mut self, node: NodeId, standing: Standing) {
        self.votes.insert(node.0, standing.vote);
        let latest = self.leader.as_ref().map(|(leader, _)| *leader);
        if let Some(known) = standing.leadership
            && latest < Some(standing.vote)
        {
            self.leader = Some((standing.vote, known));
        }
    }

    /// The read index, once the answers prove it.
    pub(crate) fn read_index(&self) -> Option<LogIndex> {
        let (leader, known) = self.leader.as_ref()?;
        let follows = |voter| self.votes.get(&voter).is_some_and(|vote| vote <= leader);
        is_majority(&known.configurations, follows).then_some(known.committed)
    }
}

/// Whether `has` is true of a majority of each set of voters.
pub(crate) fn is_majority(configurations: &Configurations, has: impl Fn(u64) -> bool) -> bool {
    let is_most = |voters: &BTreeSet<u64>| {
        let count = voters.iter().filter(|voter| has(**voter)).count();
        count > voters.len() / 2
    };
    !configurations.is_empty() && configurations.iter().all(is_most)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follower(term: u64, node: u64) -> Standing {
        Standing {
            vote: LeaderId::new(term, node),
            leadership: None,
        }
    }

    fn leader(term: u64, node: u64, committed: u64, configurations: &[&[u64]]) -> Standing {
        let voters = |nodes: &&[u64]| nodes.iter().copied().collect();
        Standing {
            leadership: Some(Leadership {
                committed: LogIndex(committed),
                configurations: configurations.iter().map(voters).collect(),
            }),
            ..follower(term, node)
        }
    }

    fn read_index(answers: &[(u64, Standing)]) -> Option<u64> {
        let mut all = Answers::default();
        for (node, standing) in answers {
            all.add(NodeId(*node), standing.clone());
        }
        all.read_index().map(|index| index.0)
    }

    #[test]
    fn a_majority_without_a_later_vote_proves_the_index() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        for (expected, answers) in [
            (
                Some(7),
                vec![(1, leader(3, 1, 7, three)), (2, follower(3, 1))],
            ),
            (
                Some(7),
                vec![(2, follower(2, 3)), (1, leader(3, 1, 7, three))],
            ),
            (None, vec![(1, leader(3, 1, 7, three))]),
            (None, vec![(1, follower(3, 1)), (2, follower(3, 1))]),
            (None, vec![(1, leader(3, 1, 7, three)), (2, follower(4, 2))]),
            // The same term, a later leader.
            (None, vec![(1, leader(3, 1, 7, three)), (2, follower(3, 2))]),
            // A learner asks: it is no voter.
            (None, vec![(1, leader(3, 1, 7, three)), (4, follower(3, 1))]),
            (None, vec![(1, leader(3, 1, 7, five)), (2, follower(3, 1))]),
            (
                Some(7),
                vec![
                    (1, leader(3, 1, 7, five)),
                    (2, follower(3, 1)),
                    (5, follower(1, 1)),
                ],
            ),
            (Some(9), vec![(1, leader(3, 1, 9, &[&[1]]))]),
            (None, vec![(1, leader(3, 1, 9, &[]))]),
        ] {
            assert_eq!(read_index(&answers), expected, "{answers:?}");
        }
    }

    #[test]
    fn both_sets_of_voters_count_while_they_change() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        let leads = (1, leader(3, 1, 7, joint));
        let (second, fourth) = ((2, follower(3, 1)), (4, follower(3, 1)));
        assert_eq!(read_index(&[leads.clone(), second.clone()]), None);
        assert_eq!(read_index(&[leads.clone(), fourth.clone()]), None);
        assert_eq!(read_index(&[leads, second, fourth]), Some(7));
    }

    #[test]
    fn of_two_leaders_the_later_one_is_right() {
        let voters: &[&[u64]] = &[&[1, 2, 3]];
        let (old, new) = ((1, leader(3, 1, 7, voters)), (2, leader(4, 2, 9, voters)));
        for answers in [[old.clone(), new.clone()], [new, old]] {
            assert_eq!(read_index(&answers), Some(9));
        }
    }

    #[test]
    fn an_answer_comes_back_as_it_went() {
        for standing in [follower(0, 0), leader(3, 1, 7, &[&[1, 2], &[2, 3]])] {
            assert_eq!(
                Standing::from_wire(standing.to_wire(LogIndex(1))),
                Ok(standing)
            );
        }
        assert!(Standing::from_wire(wire::StandingResponse::default()).is_err());
    }
}
