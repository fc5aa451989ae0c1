//! The common steps of an administrative change: plan it on up-to-date state, propose it to Raft, and wait for the
//! other nodes to apply it.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::command::{ChangeResources, Command};
use metadata::ids::{LogIndex, NodeId};
use metadata::resource;
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, Stopped};

use crate::comparison::{Comparison, Intent};
use crate::plan::{self, Planner, Warning};
use crate::{Admin, AdminError, Principal, Result, deadline, documents};

/// The maximum number of concurrent Raft proposals. Concurrent proposals can be committed in one batch.
pub(crate) const PROPOSALS_AT_ONCE: usize = 64;
const ATTEMPTS: usize = 5;
const ARCHIVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
const NOT_ARCHIVED: &str = "the change is in effect, but the bucket does not have it yet. If the node's disk failed now, \
     the change would be lost";

/// The result of an administrative change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The log index at which the change took effect.
    pub revision: LogIndex,
    /// The number of resources that were written or deleted.
    pub changed: usize,
    /// The nodes that did not confirm that they applied the change. They will apply it when they catch up.
    pub unconfirmed: Vec<NodeId>,
    /// Warnings to show to the operator.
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
pub(crate) struct Proposal {
    /// The commands that can be committed in any order.
    pub(crate) commands: Vec<Command>,
    /// A command that is proposed after all others have been committed, so that an interrupted change can be retried.
    pub(crate) last: Option<Command>,
    /// Extra warnings, in addition to the ones derived from comparing the changed resources.
    pub(crate) warnings: Vec<Warning>,
    /// Data that is hashed into the plan's ID but is not shown in the plan.
    pub(crate) hidden: String,
    pub(crate) intent: Intent,
}

impl Proposal {
    /// Adds each text as a [`Warning::Hint`].
    pub(crate) fn hint(&mut self, texts: impl IntoIterator<Item = String>) {
        self.warnings.extend(plan::hints(texts));
    }

    /// Marks the proposal as one that replaces whole resources, unless it comes from a command.
    pub(crate) fn replacing(mut self) -> Proposal {
        self.intent.replaces = true;
        self
    }

    /// Merges all commands into one `ChangeResources`. Returns `None` if any command is not a resource change.
    pub(crate) fn merged(&self) -> Option<ChangeResources> {
        let mut all = ChangeResources::default();
        for command in self.commands.iter().chain(&self.last).cloned() {
            match command {
                Command::PutResource(put) => all.puts.push(put),
                Command::DeleteResource(delete) => all.deletes.push(delete),
                Command::ChangeResources(change) => {
                    all.puts.extend(change.puts);
                    all.deletes.extend(change.deletes);
                }
                _ => return None,
            }
        }
        Some(all)
    }
}

/// A proposal and its plan, which have not been reviewed or committed yet.
pub(crate) struct Prepared {
    proposal: Proposal,
    changed: usize,
    revision: LogIndex,
    pub(crate) resources: ChangeResources,
    pub(crate) planner: Planner,
}

impl From<Vec<Command>> for Proposal {
    fn from(commands: Vec<Command>) -> Proposal {
        Proposal {
            commands,
            ..Proposal::default()
        }
    }
}

/// Calls `attempt`, which plans and proposes a change. `attempt` returns `None` if a concurrent change has made its
/// plan stale. It is then called again, up to `ATTEMPTS` times in total.
pub(crate) async fn replanning<T, F>(attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<Option<T>>>,
{
    for _ in 0..ATTEMPTS {
        if let Some(outcome) = attempt().await? {
            return Ok(outcome);
        }
    }
    Err(AdminError::Conflict)
}

impl Admin {
    pub(crate) async fn change(
        &self,
        principal: &Principal,
        plan: impl FnOnce(&dyn MetadataView) -> Result<Proposal>,
    ) -> Result<Change> {
        principal.authorize()?;
        self.change_unchecked(principal, plan).await
    }

    /// Like `change`, but does not require an administrator. The caller must check authorization itself.
    pub(crate) async fn change_unchecked(
        &self,
        principal: &Principal,
        plan: impl FnOnce(&dyn MetadataView) -> Result<Proposal>,
    ) -> Result<Change> {
        let prepared = self.prepare(principal, plan).await?;
        self.commit(principal, prepared).await
    }

    /// Builds the commands of a change and derives the plan from them, so that all APIs report the same warnings.
    pub(crate) async fn prepare(
        &self,
        principal: &Principal,
        propose: impl FnOnce(&dyn MetadataView) -> Result<Proposal>,
    ) -> Result<Prepared> {
        let authority = principal.authority().ok();
        if authority.is_none() {
            self.access.count_own_change(principal.name())?;
        }
        self.read_unchecked(|view| {
            let (mut proposal, mut planner) = (propose(view)?, Planner::default());
            let changed = proposal.commands.len() + usize::from(proposal.last.is_some());
            let resources = proposal.merged().unwrap_or_default();
            self.keep_an_admin(view, principal, &mut proposal)?;
            planner.warn(std::mem::take(&mut proposal.warnings));
            planner.bind(&[proposal.hidden.as_bytes()]);
            let comparison = Comparison {
                states: [view, &plan::state_after(view, &resources)],
                authority: authority.as_ref(),
                intent: &proposal.intent,
                is_named: !proposal.intent.replaces || self.review.is_command(),
                logins: &self.access.options(),
                now_ms: self.now_ms(),
            };
            documents::compare(&comparison, &resources, &mut planner)?;
            Ok(Prepared {
                proposal,
                changed,
                revision: resource::revision(view)?,
                resources,
                planner,
            })
        })
        .await
    }

    pub(crate) async fn commit(&self, principal: &Principal, prepared: Prepared) -> Result<Change> {
        let Prepared {
            proposal: plan,
            changed,
            revision,
            planner,
            ..
        } = prepared;
        let mut warnings = self.admit(planner, false)?;
        if principal
            .authority()
            .is_ok_and(|authority| !authority.is_admin())
        {
            // Deletes do not count towards an owner's rate limit, so that access can always be revoked.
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
            admin.refresh_settings();
            // A failure to save the change to the bucket is only a warning, because revoking access must work while the
            // bucket is down.
            if admin
                .log
                .await_archived(revision, runtime::now() + ARCHIVE_TIMEOUT)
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

    /// Finishes the plan and checks with `Review::admit` that it may be applied. Returns the plan's warnings and notes,
    /// for responses that cannot include the whole plan.
    pub(crate) fn admit(&self, planner: Planner, is_own_dry_run: bool) -> Result<Vec<String>> {
        let plan = planner.finish();
        let remarks = [&plan.warnings[..], &plan.notes].concat();
        self.review.admit(plan, is_own_dry_run).map(|()| remarks)
    }

    /// Runs `task` in the background and waits for it, so that the task completes even if the caller disconnects.
    pub(crate) async fn tracked<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        // Do not commit if the client has abandoned the request. All metadata reads fail from the moment that a request
        // is abandoned, so the plan may be incomplete.
        if runtime::offload::abandonment()() {
            return Err(AdminError::Unavailable(Stopped.to_string()));
        }
        let done = self.work.run("administrative change", task).await;
        done.map_err(|error| AdminError::Unavailable(error.to_string()))?
    }

    pub(crate) async fn propose(&self, command: Command, principal: &str) -> Result<LogIndex> {
        let is_delete = matches!(command, Command::DeleteResource(_));
        let outcome = self.log.propose(command, principal, deadline()).await?;
        match outcome.response {
            // The resource was already deleted by another request, which counts as success.
            Response::Rejected(Rejection::StaleResource {
                current: resource::ABSENT,
            }) if is_delete => Ok(outcome.index),
            Response::Rejected(Rejection::StaleResource { .. }) => Err(AdminError::Conflict),
            Response::Rejected(rejection) => Err(rejection.into()),
            _ => Ok(outcome.index),
        }
    }
}
