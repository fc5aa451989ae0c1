//! The final steps of a release, rewind or rollback: simulate the log entry, review the plan, and propose the entry.

use std::collections::BTreeSet;

use metadata::apply::try_on;
use metadata::changes::Overlay;
use metadata::command::{Command, Publish};
use metadata::resource::Invalid;
use metadata::response::{Rejection, Response};
use metadata::view::MetadataView;
use oci::RepositoryName;

use crate::plan::{Planner, Pulls, note_filled_quotas};
use crate::{Governance, Principal, Result, blocking, deadline};

/// Simulates the log entry on an overlay of the state and adds its effects to the plan.
///
/// Returns whether any blob needs more replicas, and the images to check against the pull rules. Returns `None` if the
/// entry is stale and must be planned again.
fn try_out(
    view: &dyn MetadataView,
    publish: &Publish,
    caller: &Principal,
    planner: &mut Planner,
) -> Result<Option<(bool, Pulls)>> {
    let mut state = Overlay::new(view);
    let mut response = try_on(&mut state, Command::Publish(publish.clone()))?;
    let needs_copies = lacks_copies(&response);
    if needs_copies {
        // Some blobs have too few replicas, so simulate the entry again without its blobs. The missing replicas are
        // created after the review, and do not affect the plan.
        let mut bare = publish.clone();
        bare.manifests
            .iter_mut()
            .for_each(|put| put.facts.blobs.clear());
        response = try_on(&mut state, Command::Publish(bare))?;
    }
    if !is_accepted(response)? {
        return Ok(None);
    }
    let added = publish.manifests.iter().map(|put| &put.repository);
    let restored = publish.restored.iter().map(|one| &one.repository);
    note_filled_quotas([view, &state], added.chain(restored).collect(), planner)?;
    Ok(Some((
        needs_copies,
        Pulls::of_trial(view, state.into_changes(), caller, planner)?,
    )))
}

impl Governance {
    /// Simulates, reviews and proposes `publish`. Returns false if the caller must plan again, for example after a
    /// concurrent change. `sources` are the repositories that images are copied from.
    pub(super) async fn commit(
        &self,
        principal: &Principal,
        (publish, sources): (Publish, BTreeSet<RepositoryName>),
        mut planner: Planner,
        dry_run: bool,
    ) -> Result<bool> {
        let (admin, caller) = (self.admin.clone(), principal.clone());
        let tried = blocking(move || {
            let tried = admin.look(|view| try_out(view, &publish, &caller, &mut planner))?;
            Ok((tried, admin, publish, planner))
        });
        let (tried, admin, publish, mut planner) = tried.await?;
        let Some((needs_copies, mut pulls)) = tried else {
            return Ok(false);
        };
        if needs_copies {
            self.registry.check_completable(&publish.manifests)?;
        }
        pulls.lenders = sources;
        pulls.note(&self.policies, &mut planner).await;
        let manifests = publish.manifests.clone();
        let command = Command::Publish(publish);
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
        Response::Rejected(Rejection::OutOfBounds) => Err(Invalid(
            "the release is too large for one Raft log entry; split it into several releases"
                .to_owned(),
        )
        .into()),
        Response::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(true),
    }
}
