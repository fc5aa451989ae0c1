//! How a repository is changed: the commands are tried on the state, and what they did there is the plan.
//!
//! `registry.read_only` and `registry.deletes_enabled` bind clients, not operators.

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

/// The state of one repository as the commands so far would leave it.
pub(super) struct Trial<'v> {
    pub(super) name: &'v RepositoryName,
    pub(super) state: Overlay<'v>,
    pub(super) commands: Vec<Command>,
    pub(super) planner: Planner,
}

impl Trial<'_> {
    /// Applies a command, and keeps it unless it is rejected.
    pub(super) fn attempt(&mut self, command: Command) -> Result<Response> {
        let response = metadata::apply::try_on(&mut self.state, command.clone())?;
        if !matches!(response, Response::Rejected(_)) {
            self.commands.push(command);
        }
        Ok(response)
    }

    /// [`Trial::attempt`] where a rejection is an error. `subject` names what the command is about.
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
    /// Refuses unless the principal may delete in the repository.
    pub fn may_delete(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Maintain)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_deletes()?;
        }
        Ok(())
    }

    /// Refuses unless the principal may move tags in the repository.
    pub fn may_move_tags(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Push)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_writable()?;
        }
        Ok(())
    }

    /// Plans, and proposes the commands in order. If the log rejects one, the rest is planned again.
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
        let (admin, repository) = (self.admin.clone(), name.clone());
        let tried = blocking(move || admin.look(|view| try_out(view, &repository, operation)));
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
    let pulls = Pulls::of_trial(view, trial.state.into_changes(), &mut trial.planner)?;
    Ok((outcome, trial.commands, trial.planner, pulls))
}
