//! The last step of a release, a rewind or their rollback: the trial, the review and the log entry.

use metadata::command::{Command, Publish};
use metadata::resource::Invalid;
use metadata::response::{Rejection, Response};
use metadata::view::MetadataView;

use crate::plan::Planner;
use crate::{AdminError, Governance, Principal, Result, blocking, deadline};

impl Governance {
    /// False if a concurrent change calls for a new plan.
    pub(super) async fn commit(
        &self,
        principal: &Principal,
        publish: Publish,
        planner: Planner,
        dry_run: bool,
    ) -> Result<bool> {
        let manifests = publish.manifests.clone();
        let (admin, command) = (self.admin.clone(), Command::Publish(publish));
        if dry_run || admin.review.is_preview() {
            let (admin, command) = (admin.clone(), command.clone());
            let trial = |view: &dyn MetadataView| {
                metadata::apply::try_out(view, command)
                    .map_err(|error| AdminError::Internal(error.to_string()))
            };
            let response = blocking(move || admin.look(trial)).await?;
            if lacks_copies(&response) {
                self.registry.check_completable(&manifests)?;
            } else if !is_accepted(response)? {
                return Ok(false);
            }
        }
        admin.admit(planner, dry_run)?;
        if dry_run {
            return Ok(true);
        }
        let subject = principal.name().to_owned();
        let propose = async move { Ok(admin.log.propose(command, &subject, deadline()).await?) };
        let response = self.admin.tracked(propose).await?.response;
        if lacks_copies(&response) {
            self.registry.complete_copies(&manifests).await?;
            return Ok(false);
        }
        is_accepted(response)
    }
}

fn lacks_copies(response: &Response) -> bool {
    matches!(response, Response::Rejected(Rejection::TooFewCopies { .. }))
}

fn is_accepted(response: Response) -> Result<bool> {
    match response {
        Response::Rejected(
            Rejection::PreconditionFailed { .. }
            | Rejection::StaleResource { .. }
            | Rejection::NotDeleted
            | Rejection::ManifestUnknown,
        ) => Ok(false),
        Response::Rejected(Rejection::OutOfBounds) => {
            Err(Invalid("the release does not fit one log entry; split it".to_owned()).into())
        }
        Response::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(true),
    }
}
