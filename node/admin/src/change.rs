//! How a change is made: plan it on a fresh state, propose it, and wait for the other nodes.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::command::Command;
use metadata::ids::{LogIndex, NodeId};
use metadata::resource;
use metadata::response::{Rejection, Response};
use metadata::view::MetadataView;

use crate::{Admin, AdminError, Principal, Result, deadline};

/// Proposals under way at once, so that they share commits.
pub(crate) const PROPOSALS_AT_ONCE: usize = 64;
const ARCHIVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
const NOT_ARCHIVED: &str =
    "the change holds, but the bucket does not have it yet: losing the disk now would undo it";

/// What a change did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The log index from which it holds.
    pub revision: LogIndex,
    /// Resources written or deleted.
    pub changed: usize,
    /// Nodes that did not confirm it. They apply it when they catch up.
    pub unconfirmed: Vec<NodeId>,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

impl From<Change> for proto::admin::AccessChange {
    fn from(change: Change) -> Self {
        Self {
            revision: change.revision.0,
            changed: change.changed as u64,
            unconfirmed_nodes: change.unconfirmed.iter().map(|node| node.0).collect(),
            warnings: change.warnings,
        }
    }
}

/// The commands of a change.
#[derive(Default)]
pub(crate) struct Plan {
    /// In any order.
    pub(crate) commands: Vec<Command>,
    /// After all others, so that an interrupted change can be repeated.
    pub(crate) last: Option<Command>,
    pub(crate) warnings: Vec<String>,
}

impl From<Vec<Command>> for Plan {
    fn from(commands: Vec<Command>) -> Plan {
        Plan {
            commands,
            ..Plan::default()
        }
    }
}

impl Admin {
    pub(crate) async fn change(
        &self,
        principal: &Principal,
        plan: impl FnOnce(&dyn MetadataView) -> Result<Plan>,
    ) -> Result<Change> {
        principal.authorize()?;
        self.change_unchecked(principal, plan).await
    }

    /// For operations that authorize by themselves.
    pub(crate) async fn change_unchecked(
        &self,
        principal: &Principal,
        plan: impl FnOnce(&dyn MetadataView) -> Result<Plan>,
    ) -> Result<Change> {
        let authority = principal.authority().ok();
        if authority.is_none() {
            self.access.count_own_change(principal.name())?;
        }
        let planned = self.read_unchecked(|view| {
            let mut plan = plan(view)?;
            let changed = plan.commands.len() + usize::from(plan.last.is_some());
            self.keep_an_admin(view, principal, &mut plan)?;
            Ok((plan, changed, resource::revision(view)?))
        });
        let (plan, changed, revision) = planned.await?;
        if authority.is_some_and(|authority| !authority.is_admin()) {
            // Only writes count, so that a revocation always works.
            let writes = plan
                .commands
                .iter()
                .chain(&plan.last)
                .map(|command| match command {
                    Command::PutResource(_) => 1,
                    Command::ChangeResources(change) => change.puts.len(),
                    _ => 0,
                });

            self.access
                .count_owner_changes(principal.name(), writes.sum())?;
        }
        let (admin, name) = (self.clone(), principal.name().to_owned());
        self.tracked(async move {
            let mut revision = stream::iter(plan.commands)
                .map(|command| admin.propose(command, &name))
                .buffer_unordered(PROPOSALS_AT_ONCE)
                .try_fold(
                    revision,
                    |newest, index| async move { Ok(newest.max(index)) },
                )
                .await?;
            if let Some(last) = plan.last {
                revision = admin.propose(last, &name).await?;
            }
            // Only a warning: a revocation must work while the bucket is down.
            let mut warnings = plan.warnings;
            if admin
                .log
                .await_archived(revision, std::time::Instant::now() + ARCHIVE_TIMEOUT)
                .await
                .is_err()
            {
                warnings.push(NOT_ARCHIVED.to_owned());
            }
            Ok(Change {
                revision,
                changed,
                unconfirmed: admin.peers.await_revision(revision).await,
                warnings,
            })
        })
        .await
    }

    /// A caller that goes away does not stop `task` halfway.
    pub(crate) async fn tracked<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let done = self.work.spawn("administrative change", task).await;
        done.map_err(|error| AdminError::Unavailable(error.to_string()))?
    }

    pub(crate) async fn propose(&self, command: Command, principal: &str) -> Result<LogIndex> {
        let is_delete = matches!(command, Command::DeleteResource(_));
        let outcome = self.log.propose(command, principal, deadline()).await?;
        match outcome.response {
            // Somebody else deleted it first.
            Response::Rejected(Rejection::StaleResource {
                current: resource::ABSENT,
            }) if is_delete => Ok(outcome.index),
            Response::Rejected(Rejection::StaleResource { .. }) => Err(AdminError::Conflict),
            Response::Rejected(rejection) => Err(rejection.into()),
            _ => Ok(outcome.index),
        }
    }
}
