//! Plans and applies changes to a repository. The commands are first applied to an in-memory overlay of the state, and
//! their effects on that overlay form the plan.
//!
//! The settings `registry.read_only` and `registry.deletes_enabled` restrict clients, but not operators.

use access::Role;
use metadata::changes::Overlay;
use metadata::command::Command;
use metadata::query;
use metadata::response::{Rejection, Response};
use metadata::view::MetadataView;
use oci::RepositoryName;

use super::{Catalog, unknown};
use crate::change::replanning;
use crate::plan::{Planner, Pulls};
use crate::{AdminError, Principal, Result, blocking, deadline};

/// A simulated change to one repository: the commands collected so far, and the state that they would produce.
pub(super) struct Trial<'v> {
    pub(super) name: &'v RepositoryName,
    pub(super) state: Overlay<'v>,
    pub(super) commands: Vec<Command>,
    pub(super) planner: Planner,
}

impl Trial<'_> {
    /// Applies a command to the simulated state. Unless it is rejected, the command is also saved to be proposed later.
    pub(super) fn attempt(&mut self, command: Command) -> Result<Response> {
        let response = metadata::apply::try_on(&mut self.state, command.clone())?;
        if !matches!(response, Response::Rejected(_)) {
            self.commands.push(command);
        }
        Ok(response)
    }

    /// Like [`Trial::attempt`], but returns a rejection as an error. `subject` names the tag or image in a "not found"
    /// error.
    pub(super) fn run(&mut self, command: Command, subject: &str) -> Result<Response> {
        match self.attempt(command)? {
            Response::Rejected(Rejection::TagUnknown | Rejection::ManifestUnknown) => {
                Err(AdminError::NotFound(subject.to_owned()))
            }
            Response::Rejected(rejection) => Err(rejection.into()),
            response => Ok(response),
        }
    }
}

impl Catalog {
    /// Returns an error unless the principal may delete tags and images in the repository.
    pub fn may_delete(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Maintain)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_deletes()?;
        }
        Ok(())
    }

    /// Returns an error unless the principal may move tags in the repository.
    pub fn may_move_tags(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Push)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_writable()?;
        }
        Ok(())
    }

    /// Simulates `operation`, and then proposes its commands in order. If a command is rejected, the operation is
    /// planned again from the new state.
    pub(super) async fn change<T: Send + 'static>(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        operation: impl Fn(&mut Trial<'_>) -> Result<T> + Clone + Send + 'static,
    ) -> Result<T> {
        replanning(move || self.try_change(principal, name, operation.clone())).await
    }

    async fn try_change<T: Send + 'static>(
        &self,
        principal: &Principal,
        name: &RepositoryName,
        operation: impl Fn(&mut Trial<'_>) -> Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        self.admin.read_unchecked(|_| Ok(())).await?;
        let (admin, repository, caller) = (self.admin.clone(), name.clone(), principal.clone());
        let tried =
            blocking(move || admin.look(|view| try_out(view, &repository, &caller, operation)));
        let (outcome, commands, mut planner, pulls) = tried.await?;
        if let Some(states) = &self.states {
            pulls.note(&states.policies, &mut planner).await;
        }
        self.admin.admit(planner, false)?;
        let (log, who) = (self.admin.log.clone(), principal.name().to_owned());
        let proposed = self.admin.tracked(async move {
            for command in commands {
                if let Response::Rejected(_) =
                    log.propose(command, &who, deadline()).await?.response
                {
                    return Ok(false);
                }
            }
            Ok(true)
        });
        let is_done = proposed.await;
        self.usages.remove(name);
        Ok(is_done?.then_some(outcome))
    }
}

fn try_out<T>(
    view: &dyn MetadataView,
    name: &RepositoryName,
    caller: &Principal,
    operation: impl Fn(&mut Trial<'_>) -> Result<T>,
) -> Result<(T, Vec<Command>, Planner, Pulls)> {
    if !query::repository_exists(view, name)? {
        return Err(unknown(name));
    }
    let mut trial = Trial {
        name,
        state: Overlay::new(view),
        commands: Vec::new(),
        planner: Planner::default(),
    };
    let outcome = operation(&mut trial)?;
    let pulls = Pulls::of_trial(view, trial.state.into_changes(), caller, &mut trial.planner)?;
    Ok((outcome, trial.commands, trial.planner, pulls))
}
