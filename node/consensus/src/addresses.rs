//! Where the other members are, and how one that moved is found again.
//!
//! Raft's membership keeps the address that a member was added with, and that is only the first place to look. To replace it
//! would take a majority, which may be waiting for the very node that moved, and a wrong entry could not be taken back
//! without the node. Instead every node looks for itself:
//!
//! - A node registers where it is, and the others read that in the state.
//! - A node that hears from no leader calls on the members it knows. They hear where it is, and say who leads, and where.
//! - An operator says it, by adding the member again.
//!
//! All this may be outdated, mistyped, or true only for whoever says it. So an address holds once the node has answered there:
//! it proves who it is, and a call says which cluster and which disk are meant.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metadata::edges::is_remote_edge;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use runtime::Job;

use crate::facts;
use crate::network::peers::Lane;
use crate::node::RaftNode;
use crate::options::Member;

/// Between two looks at who moved.
const REVIEW: Duration = Duration::from_secs(1);
/// Edges of other regions that a node asks when it has lost the cluster. Any of them may know where the voters are now.
const REMOTE_EDGES_ASKED: usize = 3;

impl RaftNode {
    /// The gRPC address at which this node reaches a member.
    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.cluster.address_of_member(node)
    }

    /// Treats the links to these nodes as cut. A leader whose heartbeats pass while its entries do not would otherwise lead for ever.
    pub fn set_blocked(&self, nodes: Vec<NodeId>) {
        self.cluster.peers.set_blocked(nodes);
    }

    /// The edges of other regions that this node leaves out when it looks for the cluster: all but those with the next IDs.
    pub fn unasked_edges(&self) -> BTreeSet<NodeId> {
        let nodes = facts::nodes(&*self.state).unwrap_or_default().into_iter();
        let remote = nodes.filter(|known| is_remote_edge(&self.options.profile, &known.profile));
        let mut remote = Vec::from_iter(remote.map(|known| known.node));
        remote.sort_by_key(|node| (*node <= self.options.node, *node));
        remote.into_iter().skip(REMOTE_EDGES_ASKED).collect()
    }

    /// Elections and reads need the connections to the voters at once, and a leader those to every member.
    fn close_idle_connections(&self) {
        let (peers, voters) = (&self.cluster.peers, self.known_voters());
        let (leads, is_edge) = (self.is_leader(), peers.is_edge(self.options.node));
        peers.close_idle(|lane, node| match lane {
            Lane::Control | Lane::Entries => leads || voters.contains(&node),
            Lane::Proposals => !is_edge,
            Lane::Snapshots => false,
        });
    }

    pub(crate) async fn follow_members_forever(&self) {
        let mut job = Job::new(
            &self.tasks,
            "peer-addresses",
            "update the addresses of members that have moved",
            REVIEW,
        );
        loop {
            job.observe(self.follow_members()).await;
        }
    }

    async fn follow_members(&self) {
        match facts::nodes(&*self.state) {
            Ok(nodes) => {
                self.cluster.peers.set_edges(&nodes);
                self.close_idle_connections();
                let registered = nodes.into_iter().map(|known| Member {
                    node: known.node,
                    grpc_address: known.grpc_address,
                });
                join_all(registered.map(|member| self.move_if_there(member))).await;
            }
            Err(error) => tracing::debug!(%error, "failed to read member addresses"),
        }
        if !self.is_ready() && !self.is_removed() {
            self.call_on_members().await;
        }
    }

    /// Nobody calls a node that was removed, or that moved, while it was away. So it calls them.
    async fn call_on_members(&self) {
        let (others, unasked) = (self.status().members.into_iter(), self.unasked_edges());
        let others = others
            .filter(|member| member.node != self.options.node && !unasked.contains(&member.node));
        let members: Vec<Member> = others
            .map(|member| Member {
                node: member.node,
                grpc_address: member.grpc_address,
            })
            .collect();
        let answers = join_all(members.iter().map(|member| self.probe(member))).await;
        if answers.iter().flatten().any(|answer| answer.removed) {
            self.note_removal();
            return;
        }
        if answers.iter().flatten().any(|answer| answer.is_forgotten) {
            return self.history.note_forgotten(self.applied());
        }
        if answers.iter().flatten().any(|answer| answer.has_quorum()) {
            self.quorum.note_report();
        }
        // One that moved as well is reached by what the others know of it, and hears then where this node is.
        let leaders = answers.into_iter().flatten();
        let leaders = leaders.filter_map(|answer| answer.leader);
        let leaders = leaders.map(|leader| Member {
            node: NodeId(leader.node),
            grpc_address: leader.grpc_address,
        });
        join_all(leaders.map(|leader| self.look_for(leader))).await;
    }

    /// Switches to an address that a third node has reported for a member, if the member responds there and not at its
    /// current address. A member may have several addresses, so one that still works must not be replaced.
    pub async fn look_for(&self, member: Member) {
        if !self.is_elsewhere(&member) {
            return;
        }
        let current = Member {
            node: member.node,
            grpc_address: self.address_of(member.node).unwrap_or_default(),
        };
        let (here, there) = tokio::join!(self.probe(&current), self.probe(&member));
        if here.is_none() && there.is_some() {
            self.found(&member);
        }
    }

    /// Switches to an address that a member has stated itself, if it responds there.
    async fn move_if_there(&self, member: Member) {
        if self.is_elsewhere(&member) && self.probe(&member).await.is_some() {
            self.found(&member);
        }
    }

    /// Somebody proved to be `caller` and says where it is. Nobody waits until that is true.
    pub(crate) fn look_for_caller(self: &Arc<Self>, caller: Member) {
        if self.is_elsewhere(&caller) {
            let node = self.clone();
            self.tasks.spawn("raft address", async move {
                node.move_if_there(caller).await;
            });
        }
    }

    /// Whether this node reaches a member at another address, and may be told a better one.
    pub(crate) fn is_elsewhere(&self, told: &Member) -> bool {
        if told.node == self.options.node || self.cluster.peers.is_configured(told.node) {
            return false;
        }
        let known = self.cluster.address_of_member(told.node);
        known.is_some_and(|known| known != told.grpc_address)
    }

    /// A member answered at its new address.
    pub(crate) fn found(&self, member: &Member) {
        let (node, address) = (member.node, &member.grpc_address);
        if self.cluster.peers.set_found(node, address) {
            tracing::info!(%node, address, "member address changed");
        }
    }
}
