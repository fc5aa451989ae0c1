//! Rolls back a release, by returning its tags to their previous digests in one log entry.

use access::{Name, Role};
use metadata::policy::{self, Immutables};
use metadata::query;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};
use proto::admin::NamedRelease;
use proto::resource::{Release, ReleasedTag};

use super::{Draft, records};
use crate::{AdminError, Governance, Principal, Result};

pub(super) fn image(one: &ReleasedTag) -> String {
    format!("{}:{}", one.repository, one.tag)
}

/// Returns the tags that the release created and that are immutable.
pub(super) fn lasting_tags<'r>(
    view: &dyn MetadataView,
    release: &'r Release,
) -> Result<Vec<&'r ReleasedTag>> {
    let mut lasting = Vec::new();
    for one in release.tags.iter().filter(|one| one.before.is_empty()) {
        let rules = policy::matching::<Immutables>(view, &RepositoryName::parse(&one.repository)?)?;
        lasting.extend(policy::immutable_by(&rules, &Tag::parse(&one.tag)?).map(|_| one));
    }
    Ok(lasting)
}

impl Governance {
    /// Resets the tags of a release to their previous digests. Immutable tags that the release created are kept, and the
    /// returned release omits them. Fails if any other tag has changed since the release.
    #[crate::boxed]
    pub async fn roll_back_release(
        &self,
        principal: &Principal,
        name: &str,
    ) -> Result<NamedRelease> {
        self.roll_back_team_release(principal, name, "").await
    }

    /// Like [`Governance::roll_back_release`], with `team` to choose between releases of the same name. `*` selects the
    /// release that belongs to no team.
    #[crate::boxed]
    pub async fn roll_back_team_release(
        &self,
        principal: &Principal,
        name: &str,
        team: &str,
    ) -> Result<NamedRelease> {
        let name = Name::account(name)?.to_string();
        let found = self
            .admin
            .read_unchecked(|view| records::find(view, principal, &name, team))
            .await?;
        if found.body.rewind.is_some() {
            return self.undo_rewind(principal, name, found).await;
        }
        let rolled_back = self.publish(principal, &name, false, |draft| {
            let stored = records::find(draft.view, principal, &name, team)?;
            // Skip the immutable tags that the release created, such as a version tag, so that the other tags can be
            // rolled back. If there are no other tags, skip nothing, so that the rollback fails with the immutability
            // error.
            let mut lasting = Vec::new();
            for one in lasting_tags(draft.view, &stored.body)? {
                let (name, tag) = (
                    RepositoryName::parse(&one.repository)?,
                    Tag::parse(&one.tag)?,
                );
                lasting.extend(query::tag(draft.view, &name, &tag)?.map(|_| image(one)));
            }
            if lasting.len() == stored.body.tags.len() {
                lasting.clear();
            }
            draft.hints.extend(
                lasting
                    .iter()
                    .map(|tag| format!("the rollback keeps {tag}, because that tag is immutable")),
            );
            let tags = stored.body.tags.iter();
            for one in tags.filter(|one| !lasting.contains(&image(one))) {
                let obstacle = self.take_back(principal, draft, one)?;
                let repeated = stored
                    .body
                    .is_rolled_back
                    .then(|| "the release was rolled back already".to_owned());
                if let Some(problem) = repeated.or(obstacle) {
                    return Err(AdminError::Precondition(format!(
                        "cannot roll back {name}: {problem}"
                    )));
                }
            }
            Ok((
                Release {
                    is_rolled_back: true,
                    ..stored.body
                },
                Some(stored.revision),
            ))
        });
        let mut rolled_back = rolled_back.await?;
        if let Some(release) = &mut rolled_back.release {
            let lasting = self.admin.look(|view| {
                Ok(Vec::from_iter(
                    lasting_tags(view, release)?.into_iter().map(image),
                ))
            })?;
            release.tags.retain(|one| !lasting.contains(&image(one)));
        }
        Ok(rolled_back)
    }

    /// Adds the rollback of one tag to the draft. Returns the reason if the tag cannot be rolled back.
    fn take_back(
        &self,
        principal: &Principal,
        draft: &mut Draft<'_>,
        one: &ReleasedTag,
    ) -> Result<Option<String>> {
        let repository = RepositoryName::parse(&one.repository)?;
        let before = Digest::parse(&one.before).ok();
        self.may_release_to(principal, &repository)?;
        if before.is_none() && !matches!(principal, Principal::Operator) {
            // The release created this tag, so rolling back deletes it, which needs permission to delete.
            principal.require(&repository, Role::Maintain)?;
            self.registry.require_deletes()?;
        }
        if draft.set(&repository, Tag::parse(&one.tag)?, before)? != Digest::parse(&one.after).ok()
        {
            return Ok(Some(format!("{} has moved since the release", image(one))));
        }
        let earlier = before.map(|before| query::manifest(draft.view, &repository, &before));
        let is_deleted = earlier.transpose()? == Some(None);
        Ok(
            is_deleted
                .then(|| format!("{repository}@{} was deleted; restore it first", one.before)),
        )
    }
}
