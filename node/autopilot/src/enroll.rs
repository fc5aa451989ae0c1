//! Admits nodes in two steps: an empty node gets an ID, starts with it, and is then added as a learner.

use std::sync::Arc;
use std::time::Duration;

use consensus::{Member, MembershipError};
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::managed::{Managed, managed};
use metadata::query;
use metadata::resource::{self, ABSENT};
use proto::resource::ManagedNode;

use crate::{Autopilot, AutopilotError, PRINCIPAL, Result, deadline};

/// The first ID to try if a node's preferred ID is taken. It is high so that it does not collide with the preferred IDs
/// of nodes that are added to the member list later.
const UNLISTED_FROM: u64 = 1001;
/// The time limit for adding a learner. It is short because other membership changes are blocked in the meantime.
const ADD_TIMEOUT: Duration = Duration::from_secs(3);

/// The leader's response to a node that has an ID and asks to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The node is now, or already was, a member of the cluster.
    Member,
    /// Autopilot has removed the node, and nothing on its disk is needed. The node may join again under a new ID.
    StartOver,
}

fn unreachable(Member { node, grpc_address }: &Member) -> AutopilotError {
    AutopilotError::Refused(format!(
        "the leader cannot reach node {node} at {grpc_address}; check grpc.advertise and the firewall"
    ))
}

impl Autopilot {
    /// Reserves a node ID that has never been used, choosing `preferred` if it is free. Returns `None` if the node that
    /// handles this request is not part of a cluster either.
    pub async fn assign_id(
        &self,
        address: &str,
        preferred: Option<NodeId>,
    ) -> Result<Option<NodeId>> {
        let status = self.raft.status();
        if status.members.is_empty() {
            return Ok(None);
        }
        let former = status
            .members
            .iter()
            .filter(|member| member.grpc_address == address);
        self.emptied
            .lock()
            .extend(former.map(|member| (member.node, runtime::now())));
        if !status.has_quorum {
            return Err(AutopilotError::Unavailable(self.explain_no_quorum()));
        }
        self.raft.barrier(deadline()).await?;
        let members = self.raft.status().members;
        let first = if preferred.is_some() {
            UNLISTED_FROM
        } else {
            1
        };
        for node in preferred
            .into_iter()
            .chain((first..NodeId::BUCKET.0).map(NodeId))
        {
            let (is_used, (known, revision)) = log::read(&*self.raft, |view| {
                Ok((
                    query::is_removed(view, node)? || query::node(view, node)?.is_some(),
                    managed(view, node)?,
                ))
            })?;
            if is_used || members.iter().any(|member| member.node == node) {
                continue;
            } else if revision == ABSENT {
                let body = ManagedNode {
                    assigned_to: address.to_owned(),
                    ..known
                };
                self.propose(
                    resource::put::<Managed>(&node.to_string(), body, Some(ABSENT))?,
                    PRINCIPAL,
                )
                .await?;
                return Ok(Some(node));
            } else if known.assigned_to == address {
                return Ok(Some(node));
            }
        }
        Err(AutopilotError::Refused("no node ID is left".to_owned()))
    }

    /// Handles a node's request to join, and adds it as a learner if it is new. Fails unless this node is the leader.
    /// `cluster_id` is empty if the joining node has not received any state yet.
    pub async fn admit(self: &Arc<Self>, member: Member, cluster_id: &str) -> Result<Admission> {
        let (node, refuse) = (member.node, |reason: String| {
            Err(AutopilotError::Refused(reason))
        });
        if !self.raft.is_leader() {
            return Err(MembershipError::NotLeader {
                leader: self.raft.leader(),
            }
            .into());
        }
        self.raft.barrier(deadline()).await?;
        let (cluster, is_removed, (known, _)) = log::read(&*self.raft, |view| {
            Ok((
                query::cluster(view)?,
                query::is_removed(view, node)?,
                managed(view, node)?,
            ))
        })?;
        let members = self.raft.status().members;
        if !cluster_id.is_empty() && cluster.is_none_or(|cluster| cluster.cluster_id != cluster_id)
        {
            return refuse(format!(
                "node {node} has the data of another cluster; save any images that you need with \
                 `argosy salvage`, then empty its data directory"
            ));
        } else if is_removed && !known.removed_by_autopilot.unwrap_or(known.is_retired) {
            return refuse(format!(
                "an operator removed node {node}; stop it, or empty its data directory to join again"
            ));
        } else if is_removed {
            // Do not tell an unreachable node to start over: it would discard its state and then be unable to rejoin.
            if !self.raft.responds(&member).await {
                return Err(unreachable(&member));
            }
            return self.require_every_blob(node).map(|()| Admission::StartOver);
        } else if members.iter().any(|known| known.node == node) {
            return Ok(Admission::Member);
        } else if known.assigned_to.is_empty() {
            return refuse(format!(
                "this cluster did not assign node ID {node}; before the node can join, you must \
                 empty its data directory"
            ));
        }
        let autopilot = self.clone();
        let add = async move {
            let address = &member.grpc_address;
            match autopilot
                .raft
                .add_learner(&member, runtime::now() + ADD_TIMEOUT)
                .await
            {
                Err(MembershipError::Silent { .. }) => Err(unreachable(&member)),
                Err(error) => Err(error.into()),
                Ok(()) => {
                    autopilot
                        .audit(
                            "add",
                            node.to_string(),
                            format!("add node {node} at {address}"),
                        )
                        .await
                }
            }
        };
        self.tracked(Box::pin(add))
            .await
            .map(|()| Admission::Member)
    }

    /// Records that an operator is about to remove `node`. This keeps the node from rejoining automatically, even if
    /// autopilot had already begun to remove it.
    pub async fn note_removal_by_operator(&self, node: NodeId) -> Result<()> {
        let (known, _) = log::read(&*self.raft, |view| managed(view, node))?;
        if !known.removed_by_autopilot.unwrap_or(known.is_retired) {
            return Ok(());
        }
        self.update(node, |managed| managed.removed_by_autopilot = Some(false))
            .await
    }

    /// Returns an error if any blob has no reachable copy. The removed node must then keep its data, because its disk
    /// may hold the last copy.
    fn require_every_blob(&self, node: NodeId) -> Result<()> {
        let is_live =
            |holder: &NodeId| *holder == NodeId::BUCKET || self.raft.is_reachable(*holder);
        if log::read(&*self.raft, query::blob_groups)?
            .iter()
            .all(|group| group.holders.iter().any(is_live))
        {
            return Ok(());
        }
        Err(AutopilotError::Refused(format!(
            "node {node} was removed, but keeps its data because some blobs have no reachable \
             copy in the cluster. The node's disk may hold the last copies, which `argosy \
             salvage` can recover"
        )))
    }
}
