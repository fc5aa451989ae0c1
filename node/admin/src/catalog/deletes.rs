//! Deleting tags, images and repositories.

use std::cell::Cell;
use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::command::{
    Command, DeleteManifest, DeleteTag, Precondition, Publish, TagUpdate, TagUpdates,
};
use metadata::ids::LogIndex;
use metadata::imageset;
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::policy::{self, Immutables};
use metadata::query::{self, browse};
use metadata::resource::Invalid;
use metadata::response::{Rejection, Response};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag, glob_matches};
use proto::admin::DeleteManifestReply;

use super::changes::Trial;
use super::{Catalog, unknown};
use crate::change::PROPOSALS_AT_ONCE;
use crate::plan::{self, Action, Planner};
use crate::{AdminError, Principal, Result, blocking, deadline};

const TAGS_NAMED: usize = 100;
const TAGS_AT_ONCE: usize = 500;
/// The maximum number of tags that a pattern may match. They must fit into one log entry.
const MATCHES_MAX: usize = 10_000;
const DELETE_BATCH: usize = 1000;

impl Catalog {
    /// Deletes a tag like [`Catalog::delete_matching_tags`], but does not report what was deleted.
    #[crate::boxed]
    pub async fn delete_tag(&self, principal: &Principal, name: &str, tag: &str) -> Result<()> {
        self.delete_matching_tags(principal, name, tag)
            .await
            .map(drop)
    }

    /// Deletes a tag or, if `pattern` has a `*`, all matching tags atomically. Returns the deleted tags. The images that
    /// they point to are not deleted.
    #[crate::boxed]
    pub async fn delete_matching_tags(
        &self,
        principal: &Principal,
        name: &str,
        pattern: &str,
    ) -> Result<Vec<String>> {
        if !pattern.contains('*') {
            self.delete_tags(principal, name, &[pattern]).await?;
            return Ok(vec![pattern.to_owned()]);
        }
        let (name, pattern) = (RepositoryName::parse(name)?, pattern.to_owned());
        Tag::parse(&pattern.replace('*', "x"))?;
        self.may_delete(principal, &name)?;
        self.change(principal, &name, move |trial| {
            let tags = matching_tags(trial, &pattern)?;
            delete_tags(trial, &tags)?;
            Ok(tags.iter().map(Tag::to_string).collect())
        })
        .await
    }

    /// Deletes several tags atomically. The images that they point to are not deleted.
    #[crate::boxed]
    pub async fn delete_tags(
        &self,
        principal: &Principal,
        name: &str,
        tags: &[&str],
    ) -> Result<()> {
        let name = RepositoryName::parse(name)?;
        let tags = tags
            .iter()
            .map(|tag| Ok(Tag::parse(tag)?))
            .collect::<Result<BTreeSet<_>>>()?;
        self.may_delete(principal, &name)?;
        if !(1..=TAGS_AT_ONCE).contains(&tags.len()) {
            return Err(Invalid(format!("choose 1 to {TAGS_AT_ONCE} tags to delete")).into());
        }
        self.change(principal, &name, move |trial| delete_tags(trial, &tags))
            .await
    }

    /// Deletes an image like [`Catalog::delete_with_platforms`], but does not report what was deleted.
    #[crate::boxed]
    pub async fn delete_image(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<()> {
        self.delete_with_platforms(principal, name, digest)
            .await
            .map(drop)
    }

    /// Deletes a manifest and its tags. For an index, also deletes the platform manifests that nothing else references.
    /// Fails if an index still lists the manifest.
    #[crate::boxed]
    pub async fn delete_with_platforms(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<DeleteManifestReply> {
        let (name, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
        self.may_delete(principal, &name)?;
        self.change(principal, &name, move |trial| delete_image(trial, digest))
            .await
    }

    /// Deletes every manifest of a repository, using one log entry for each, and returns how many were deleted. Garbage
    /// collection later removes the blobs and the repository itself.
    #[crate::boxed]
    pub async fn delete_repository(&self, principal: &Principal, name: &str) -> Result<u64> {
        let name = RepositoryName::parse(name)?;
        self.may_delete(principal, &name)?;
        self.admin.read_unchecked(|_| Ok(())).await?;
        let (admin, repository, caller) = (self.admin.clone(), name.clone(), principal.clone());
        let (mut planner, planned_at) =
            blocking(move || admin.look(|view| plan_repository(view, &repository, &caller)))
                .await?;
        let database = self
            .states
            .as_ref()
            .and_then(|states| states.policies.scan_database());
        if let Some((_, reference)) = database.filter(|(holder, _)| *holder == name) {
            planner.harm([plan::scan_database_warning(&name, &reference)]);
        }
        self.admin.admit(planner, false)?;
        let confirmed_at = (!self.admin.review.options().plan_id.is_empty()).then_some(planned_at);
        let (catalog, who) = (self.clone(), principal.name().to_owned());
        let delete = async move {
            let deleted = catalog.delete_manifests(&who, &name, confirmed_at).await;
            catalog.usages.remove(&name);
            deleted
        };
        self.admin.tracked(delete).await
    }

    async fn delete_manifests(
        &self,
        who: &str,
        name: &RepositoryName,
        confirmed_at: Option<LogIndex>,
    ) -> Result<u64> {
        let (mut deleted, mut after) = (0, None);
        loop {
            let batch = self.admin.look(|view| {
                let batch = browse::manifests(view, name, after.as_ref(), DELETE_BATCH)?;
                if confirmed_at
                    .map(|at| has_changed(view, name, &batch, at))
                    .transpose()?
                    == Some(true)
                {
                    let deleted = input::counted(deleted, "manifest");
                    let reason = format!(
                        "the deletion of {name} stopped after {deleted}, because somebody has \
                         pushed to the repository since you confirmed the deletion"
                    );
                    return Err(AdminError::Precondition(reason));
                }
                Ok(batch)
            })?;
            after = batch.last().copied();
            if after.is_none() {
                return Ok(deleted);
            } else if self.admin.work.is_closing() {
                return Err(AdminError::Unavailable("this node is stopping".to_owned()));
            }
            let outcomes = stream::iter(batch).map(|digest| async move {
                let command = Command::DeleteManifest(DeleteManifest {
                    repository: name.clone(),
                    digest,
                });
                match self
                    .admin
                    .log
                    .propose(command, who, deadline())
                    .await?
                    .response
                {
                    Response::Rejected(
                        Rejection::ManifestUnknown | Rejection::RepositoryUnknown,
                    ) => Ok(0),
                    Response::Rejected(rejection) => Err(AdminError::from(rejection)),
                    _ => Ok(1),
                }
            });
            deleted += outcomes
                .buffer_unordered(PROPOSALS_AT_ONCE)
                .try_collect::<Vec<u64>>()
                .await?
                .iter()
                .sum::<u64>();
        }
    }
}

/// Returns the tags that match `pattern`. The tags of signatures and other attachments are left out unless the pattern
/// starts with `sha256-`. Deleting such a tag would remove the signature from an image that is not being deleted.
fn matching_tags(trial: &mut Trial<'_>, pattern: &str) -> Result<BTreeSet<Tag>> {
    let (name, spared) = (trial.name, Cell::new(0));
    let is_wanted = |tag: &str| {
        let is_match = glob_matches(pattern, tag);
        let is_spared = is_match
            && !pattern.starts_with("sha256-")
            && Tag::parse(tag).is_ok_and(|tag| tag.attachment().is_some());
        spared.set(spared.get() + u64::from(is_spared));
        is_match && !is_spared
    };
    let (tags, more) =
        browse::tags(&trial.state, name, None, MATCHES_MAX, is_wanted)?.unwrap_or_default();
    if more.is_some() {
        return Err(Invalid(format!(
            "{pattern} matches more than {MATCHES_MAX} tags; use a narrower pattern, or a retention rule"
        ))
        .into());
    } else if tags.is_empty() {
        return Err(AdminError::NotFound(format!(
            "a tag that matches {name}:{pattern}"
        )));
    } else if spared.get() > 0 {
        let kept = input::plural(spared.get(), "tag is", "tags are");
        trial.planner.note([format!(
            "{kept} kept for signatures or other attachments; the pattern 'sha256-*' selects such tags"
        )]);
    }
    Ok(tags.into_iter().map(|(tag, _)| tag).collect())
}

fn delete_tags(trial: &mut Trial<'_>, tags: &BTreeSet<Tag>) -> Result<()> {
    let name = trial.name;
    for tag in tags {
        let before = query::tag(&trial.state, name, tag)?.map(|record| record.digest);
        let command = DeleteTag {
            repository: name.clone(),
            tag: tag.clone(),
            precondition: Precondition::Matches(Vec::from_iter(before)),
        };
        trial.run(
            Command::DeleteTag(command),
            &format!("the tag {name}:{tag}"),
        )?;
    }
    if tags.len() > 1 {
        let updates = tags.iter().map(|tag| TagUpdate {
            tag: tag.clone(),
            digest: None,
            exists: true,
            source_time: None,
        });
        trial.commands = vec![Command::Publish(Publish {
            repositories: vec![TagUpdates {
                repository: name.clone(),
                tags: updates.collect(),
            }],
            planned_at: trial.state.applied(),
            ..Publish::default()
        })];
    }
    Ok(())
}

fn delete_image(trial: &mut Trial<'_>, root: Digest) -> Result<DeleteManifestReply> {
    let (name, planned_at) = (trial.name, trial.state.applied());
    let record = query::manifest(&trial.state, name, &root)?;
    if let Some(index) = query::referencing(&trial.state, name, &root, 1)?
        .pop()
        .filter(|_| record.is_some())
    {
        let reasons = Reasons::of(&trial.state, name)?;
        let advice = match reasons.protecting_manifest(index, Deleter::Person)? {
            Some(Reason::Immutable { tag, .. }) => {
                format!("that index cannot be deleted either, because the tag {tag} is immutable")
            }
            _ => "delete that index instead".to_owned(),
        };
        return Err(AdminError::Precondition(format!(
            "cannot delete this manifest, because the index {name}@{index} lists it; {advice}"
        )));
    }
    let tags = browse::tags_of(&trial.state, name, &root, usize::MAX)?;
    let delete = |digest| DeleteManifest {
        repository: name.clone(),
        digest,
    };
    trial.run(
        Command::DeleteManifest(delete(root)),
        &format!("the image {name}@{root}"),
    )?;
    let (mut removed, mut next) = (vec![root], 0);
    while let Some(index) = removed.get(next).copied() {
        trial.planner.effect(
            Action::DeleteImage,
            format!("{name}@{index}"),
            if next == 0 { "" } else { "a platform" },
        );
        for digest in query::references(&trial.state, name, &index)?
            .unwrap_or_default()
            .manifests
        {
            // The state machine rejects this delete if a tag or another index still references the platform manifest.
            let command = Command::Publish(Publish {
                removed: vec![delete(digest)],
                planned_at,
                ..Publish::default()
            });
            if !matches!(trial.attempt(command)?, Response::Rejected(_)) {
                removed.push(digest);
            }
        }
        next += 1;
    }
    trial.commands = vec![Command::Publish(Publish {
        removed: removed.iter().copied().map(delete).collect(),
        planned_at,
        removes_tags: true,
        ..Publish::default()
    })];
    Ok(DeleteManifestReply {
        tags: tags.iter().take(TAGS_NAMED).map(Tag::to_string).collect(),
        platforms: removed.len() as u64 - 1,
    })
}

/// Plans the deletion of a whole repository, and fails if any of its tags is immutable. Without this early check, the
/// deletion would stop at the immutable tag after other images had already been deleted.
fn plan_repository(
    view: &dyn MetadataView,
    name: &RepositoryName,
    caller: &Principal,
) -> Result<(Planner, LogIndex)> {
    if !query::repository_exists(view, name)? {
        return Err(unknown(name));
    }
    let (rules, mut planner, mut immutable) = (
        policy::matching::<Immutables>(view, name)?,
        Planner::default(),
        None,
    );
    plan::each_tag(view, name, |tag, digest| {
        if let Some(rule) = policy::immutable_by(&rules, &tag) {
            immutable.get_or_insert_with(|| Rejection::Immutable {
                rule: rule.to_owned(),
                tag: tag.clone(),
            });
        }
        planner.moved(name, &tag, [Some(digest), None]);
    })?;
    if let Some(rejection) = immutable {
        return Err(rejection.into());
    }
    browse::each_manifest(view, name, |digest, _| {
        planner.effect(Action::DeleteImage, format!("{name}@{digest}"), "")
    })?;
    let keeper = imageset::any_keeper(view, &format!("{name} "))?;
    planner.harm(keeper.map(|set| {
        format!(
            "{} names images of {name}",
            plan::image_set(view, caller, &set)
        )
    }));
    Ok((planner, view.applied()))
}

/// Returns true if any of the manifests was pushed or tagged after the log index `at`.
fn has_changed(
    view: &dyn MetadataView,
    name: &RepositoryName,
    manifests: &[Digest],
    at: LogIndex,
) -> Result<bool> {
    for digest in manifests {
        if query::manifest(view, name, digest)?.is_some_and(|record| record.pushed_at > at) {
            return Ok(true);
        }
        for tag in browse::tags_of(view, name, digest, usize::MAX)? {
            if query::tag(view, name, &tag)?.is_some_and(|record| record.index > at) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
