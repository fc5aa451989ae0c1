//! Replaces the whole set of voters in one membership change, which avoids an intermediate step with an even number of
//! voters.

use std::collections::BTreeSet;
use std::time::Instant;

use metadata::ids::NodeId;
use openraft::ChangeMembers;

use crate::error::{MembershipError, log_hit};
use crate::node::RaftNode;
use crate::options::Member;

impl RaftNode {
    /// Returns true if `node` is this node, or has responded within two election timeouts. Only the leader knows when
    /// other nodes last responded.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.options.node
            || self
                .silence_of(node)
                .is_some_and(|silence| silence < self.options.election_timeout_max * 2)
    }

    /// Returns true if `member` responds to a probe. This also works for a member that has been removed.
    pub async fn responds(&self, member: &Member) -> bool {
        self.probe(member).await.is_some()
    }

    /// Changes the set of voters to `wanted`, provided that it still equals `expected`. Demoted voters remain as
    /// learners. This must be called on the leader, and `wanted` must include the leader.
    pub async fn set_voters(
        &self,
        expected: &BTreeSet<NodeId>,
        wanted: &BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let _turn = self.begin_change(deadline).await?;
        if BTreeSet::from_iter(self.cluster.raft.voter_ids().map(NodeId)) != *expected {
            return Err(MembershipError::Busy);
        } else if !wanted.contains(&self.options.node) {
            return Err(MembershipError::Leads {
                node: self.options.node,
            });
        }
        for &node in wanted.difference(expected) {
            if self.is_edge(node, deadline).await? {
                return Err(MembershipError::Edge { node });
            }
            self.wait_until_caught_up(node, deadline).await?;
        }
        self.confirm_leads(deadline).await?;
        let (answering, needed) = (
            wanted
                .iter()
                .filter(|node| self.is_reachable(**node))
                .count(),
            wanted.len() / 2 + 1,
        );
        if answering < needed {
            return Err(MembershipError::NoMajority { answering, needed });
        }
        log_hit("member_before_vote")?;
        let change = ChangeMembers::ReplaceAllVoters(wanted.iter().map(|node| node.0).collect());
        self.change_members(change, true, deadline).await
    }
}
