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

/// Where nodes prefer IDs, the others start above any that a longer member list might use.
const UNLISTED_FROM: u64 = 1001;
/// Other membership changes wait meanwhile.
const ADD_TIMEOUT: Duration = Duration::from_secs(3);

/// The leader's decision about a node that has an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It is a member.
    Member,
    /// Autopilot has removed it, and nothing on its disk is needed. It may enroll again under a new ID.
    StartOver,
}

fn unreachable(Member { node, grpc_address }: &Member) -> AutopilotError {
    AutopilotError::Refused(format!(
        "the leader cannot reach node {node} at {grpc_address}; check grpc.advertise and the firewall"
    ))
}

impl Autopilot {
    /// Reserves a node ID that was never used, `preferred` if possible. `None` if this node has no cluster either.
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

    /// Only on the leader. `cluster_id` is empty until the node has received any state.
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
                "node {node} has the data of another cluster; salvage it, then empty its data directory"
            ));
        } else if is_removed && !known.removed_by_autopilot.unwrap_or(known.is_retired) {
            return refuse(format!(
                "an operator removed node {node}; stop it, or empty its data directory to join again"
            ));
        } else if is_removed {
            // It would give up its state, and then wait without one.
            if !self.raft.responds(&member).await {
                return Err(unreachable(&member));
            }
            return self.require_every_blob(node).map(|()| Admission::StartOver);
        } else if members.iter().any(|known| known.node == node) {
            return Ok(Admission::Member);
        } else if known.assigned_to.is_empty() {
            return refuse(format!(
                "this cluster did not assign node ID {node}; empty its data directory to join"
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

    /// Before an operator removes `node`: it stays out, also if autopilot had begun to retire it.
    pub async fn note_removal_by_operator(&self, node: NodeId) -> Result<()> {
        let (known, _) = log::read(&*self.raft, |view| managed(view, node))?;
        if !known.removed_by_autopilot.unwrap_or(known.is_retired) {
            return Ok(());
        }
        self.update(node, |managed| managed.removed_by_autopilot = Some(false))
            .await
    }

    /// A removed node's disk may have become the last copy of something since.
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
            "node {node} was removed, and keeps its data because some blobs have no reachable copy; see `argosy salvage`"
        )))
    }
}
