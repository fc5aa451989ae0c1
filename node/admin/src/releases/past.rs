//! Computes, from the current state, the changes that rewind repositories to an earlier time.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use metadata::apply::{SCANNER, TAG_HISTORY_MAX};
use metadata::command::{Publish, RestoreManifest, TagUpdate, TagUpdates};
use metadata::ids::{LogIndex, Timestamp};
use metadata::policy::{self, Immutables};
use metadata::query::{self, DeleteReason};
use metadata::resource::{self, Invalid};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};
use proto::resource::{ForgottenTags, ReleasedTag, SkippedImage};

use super::since::{Since, Then};
use crate::Result;

/// The maximum number of tags and manifests that one rewind may change. All changes go into one log entry.
const CHANGES_MAX: usize = 50_000;
const PAGE: usize = 1000;

struct Move {
    tag: Tag,
    from: Option<Digest>,
    to: Option<Digest>,
    pushed_at: Option<Timestamp>,
}

/// The planned changes of a rewind.
#[derive(Default)]
pub(super) struct Past {
    pub(super) publish: Publish,
    pub(super) tags: Vec<ReleasedTag>,
    pub(super) skipped: Vec<SkippedImage>,
    /// True if at least one tag existed at the target time.
    pub(super) had_tags: bool,
    /// The principals whose changes are undone.
    pub(super) undone: BTreeSet<String>,
}

/// The deleted manifests to restore in one repository, ordered with children before their indexes.
struct Restores<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    ordered: Vec<Digest>,
    planned: BTreeSet<Digest>,
    /// The digests that were needed but can no longer be restored.
    failed: BTreeSet<Digest>,
}

impl<'a> Restores<'a> {
    fn new(view: &'a dyn MetadataView, name: &'a RepositoryName) -> Self {
        Restores {
            view,
            name,
            ordered: Vec::new(),
            planned: BTreeSet::new(),
            failed: BTreeSet::new(),
        }
    }

    /// Plans to restore `root` and the manifests that it references. If any required blob or manifest is permanently
    /// deleted, plans nothing and returns that digest.
    fn add(&mut self, root: Digest) -> Result<Option<Digest>> {
        let gone = self.walk(root)?;
        self.failed.extend(gone);
        Ok(gone)
    }

    fn walk(&mut self, root: Digest) -> Result<Option<Digest>> {
        let (view, name) = (self.view, self.name);
        // In `pending`, `Some(is_optional)` marks a manifest to visit, and says whether its index is valid without it.
        // `None` marks a manifest whose children have all been visited.
        let (mut pending, mut seen, mut found) =
            (vec![(root, Some(false))], BTreeSet::new(), Vec::new());
        while let Some((digest, step)) = pending.pop() {
            let Some(is_optional) = step else {
                found.push(digest);
                continue;
            };
            if self.planned.contains(&digest) || !seen.insert(digest) {
                continue;
            }
            let live = query::manifest(view, name, &digest)?;
            let deleted =
                query::deleted_manifest(view, name, &digest)?.map(|deleted| deleted.manifest);
            let named = query::references(view, name, &digest)?.unwrap_or_default();
            if deleted.is_some() {
                for blob in named.blobs {
                    if query::blob(view, &blob)?.is_none() {
                        return Ok(Some(blob));
                    }
                }
                pending.push((digest, None));
            }
            match live.or(deleted) {
                Some(record) => pending.extend(
                    named
                        .manifests
                        .into_iter()
                        .map(|child| (child, Some(record.allows_missing_manifests))),
                ),
                None if is_optional => {}
                None => return Ok(Some(digest)),
            }
        }
        self.planned.extend(&found);
        self.ordered.extend(found);
        Ok(None)
    }
}

impl Past {
    fn skip(&mut self, name: String, reason: impl ToString) {
        self.skipped.push(SkippedImage {
            name,
            reason: reason.to_string(),
        });
    }

    /// Returns true if no tag existed at the target time, and the rewind would delete tags or do nothing. The user has
    /// then probably mistyped the pattern or the year, and such a mistake must not delete every tag.
    pub(super) fn is_implausible(&self) -> bool {
        !self.had_tags
            && (!self.tags.is_empty()
                || (self.publish.restored.is_empty() && self.skipped.is_empty()))
    }

    /// Plans the changes that return a repository's tags and manifests to their state at `unix_ms`.
    pub(super) fn rewind(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        unix_ms: u64,
        since: &Since,
    ) -> Result<()> {
        let (mut moves, mut unmoved, mut first) = (Vec::new(), Vec::new(), since.first);
        let mut staying = BTreeSet::new();
        self.note_forgotten(view, name, |through| unix_ms < through.through_unix_ms)?;
        query::tag_histories(view, name, |tag, changes| {
            let later = changes
                .iter()
                .take_while(|change| change.proposed_at.0 > unix_ms)
                .count();
            let (later, earlier) = changes.split_at(later);
            let [from, to] = [changes, earlier].map(|changes| changes.first()?.digest);
            let is_forgotten =
                earlier.is_empty() && later.last().is_some_and(|oldest| oldest.number > 1);
            self.had_tags |= to.is_some();
            first = later.iter().map(|change| change.index).chain(first).min();
            if is_forgotten {
                staying.extend(from);
                self.skip(
                    format!("{name}:{tag}"),
                    format!("too old: it has changed more than {TAG_HISTORY_MAX} times since")
                        + &left_at(from),
                );
            } else if from != to {
                self.undone
                    .extend(later.iter().map(|change| change.subject.clone()));
                moves.push(Move {
                    tag,
                    from,
                    to,
                    pushed_at: registry::content::known_age(earlier),
                });
            } else if since.emptied.contains_key(name) {
                unmoved.extend(to.map(|digest| (tag, digest)));
            }
        })?;
        let mut restores = Restores::new(view, name);
        // Unchanged tags are checked too, because a platform manifest of their index may have been deleted.
        for (tag, digest) in unmoved {
            if let Some(gone) = Restores::new(view, name).add(digest)? {
                restores.failed.insert(gone);
                self.skip(format!("{name}:{tag}"), too_old(gone));
            }
        }
        let then = since.then(name, first);
        let earlier = self.restore_deleted(&mut restores, &then)?;
        let mut kept = Vec::new();
        for one in moves {
            if !only_adds_signatures(view, name, &one, &then)? {
                kept.push(one);
            }
        }
        let handled = self.add(restores, kept, staying)?;
        self.note_unrestored(
            view,
            name,
            then.deleted().filter(|digest| !handled.contains(digest)),
        )?;
        for digest in earlier.difference(&handled).filter(|_| since.is_partial) {
            self.skip(format!("{name}@{digest}"), "the audit log no longer shows when it was deleted; `manifest restore` brings it back");
        }
        Ok(())
    }

    fn note_forgotten(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        is_needed: impl Fn(&ForgottenTags) -> bool,
    ) -> Result<()> {
        if resource::get::<query::Forgotten>(view, name.as_str())?
            .is_some_and(|stored| is_needed(&stored.body))
        {
            self.skip(
                name.to_string(),
                "too old: some tags that were deleted since are forgotten",
            );
        }
        Ok(())
    }

    fn note_unrestored<'d>(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        deleted: impl Iterator<Item = &'d Digest>,
    ) -> Result<()> {
        for digest in deleted {
            if query::references(view, name, digest)?.is_none() {
                self.skip(
                    format!("{name}@{digest}"),
                    "too old: it can no longer be restored",
                );
            }
        }
        Ok(())
    }

    /// Plans to restore the manifests that were deleted after the target time. This includes untagged ones, such as
    /// signatures, platform manifests and images that are pulled by digest.
    ///
    /// Returns the untagged manifests that are not restored because they were deleted before the log index
    /// `then.first`.
    fn restore_deleted(
        &mut self,
        restores: &mut Restores<'_>,
        then: &Then<'_>,
    ) -> Result<BTreeSet<Digest>> {
        let (mut after, mut earlier) = (None, BTreeSet::new());
        loop {
            let page =
                query::deleted_manifests(restores.view, restores.name, after.as_ref(), PAGE)?;
            for one in &page {
                // Do not restore scan reports that the scanner deleted, because it has replaced them with newer ones.
                if matches!(&one.record.reason, DeleteReason::Asked { by } if by == SCANNER) {
                    continue;
                }
                if one.record.deleted_index < then.first {
                    earlier.extend(one.record.tags.is_empty().then_some(one.digest));
                } else if then.had(&one.digest, one.record.manifest.pushed_at)
                    && let Some(gone) = restores
                        .add(one.digest)?
                        .filter(|_| one.record.tags.is_empty())
                {
                    self.skip(format!("{}@{}", restores.name, one.digest), too_old(gone));
                }
            }
            after = page.get(PAGE - 1).map(|last| last.digest);
            if after.is_none() {
                return Ok(earlier);
            }
        }
    }

    /// Reports as skipped each repository that garbage collection has removed since the target time. The tag history of
    /// such a repository is lost.
    pub(super) fn note_removed(&mut self, view: &dyn MetadataView, since: &Since) -> Result<()> {
        for (name, deleted_at) in &since.emptied {
            let created = query::tag_list(view, name)?
                .and_then(|list| list.repository)
                .map(|id| id.created_at());
            if created.is_none_or(|created| created > *deleted_at) {
                self.skip(
                    name.to_string(),
                    "too old: garbage collection has removed the repository since",
                );
            }
        }
        Ok(())
    }

    /// Plans to undo the changes that the log entry `at` made to a repository's tags.
    pub(super) fn undo(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        at: LogIndex,
    ) -> Result<()> {
        let mut moves = Vec::new();
        self.note_forgotten(view, name, |through| at.0 <= through.through_index)?;
        query::tag_histories(view, name, |tag, changes| {
            if let [done, earlier @ ..] =
                &changes[changes.partition_point(|change| change.index > at)..]
                && let Some(before) = earlier.first().filter(|_| done.index == at)
            {
                if done.digest == changes[0].digest {
                    moves.push(Move {
                        tag,
                        from: done.digest,
                        to: before.digest,
                        pushed_at: registry::content::known_age(earlier),
                    });
                } else {
                    self.skip(
                        format!("{name}:{tag}"),
                        "the tag has moved since the rewind",
                    );
                }
            }
        })?;
        self.add(Restores::new(view, name), moves, BTreeSet::new())
            .map(drop)
    }

    /// Adds one repository's tag moves and manifest restores to the plan. `staying` lists the images that remain tagged
    /// because their tag cannot be rewound.
    ///
    /// Returns the digests that will be restored or that were reported as too old to restore.
    fn add(
        &mut self,
        mut restores: Restores<'_>,
        mut moves: Vec<Move>,
        mut staying: BTreeSet<Digest>,
    ) -> Result<BTreeSet<Digest>> {
        let name = restores.name;
        let immutable = policy::matching::<Immutables>(restores.view, name)?;
        let mut tags = Vec::new();
        moves.sort_by_cached_key(|one| (one.tag.attachment().is_some(), one.tag.clone()));
        for Move {
            tag,
            from,
            to,
            pushed_at,
        } in moves
        {
            // Do not delete the signature tag of an image whose own tag could not be rewound.
            if to.is_none()
                && tag
                    .attachment()
                    .is_some_and(|(image, _)| staying.contains(&image))
            {
                continue;
            }
            let obstacle = match (from.and(policy::immutable_by(&immutable, &tag)), to) {
                (Some(rule), _) => Some(format!("immutable by the rule {rule}")),
                (None, Some(digest)) => restores.add(digest)?.map(too_old),
                (None, None) => None,
            };
            if let Some(reason) = obstacle {
                staying.extend(from);
                self.skip(format!("{name}:{tag}"), reason + &left_at(from));
                continue;
            }
            let [before, after] = [from, to]
                .map(|digest| digest.map(|digest| digest.to_string()).unwrap_or_default());
            self.tags.push(ReleasedTag {
                repository: name.to_string(),
                tag: tag.to_string(),
                before,
                after,
            });
            tags.push(TagUpdate {
                tag,
                digest: to,
                exists: from.is_some(),
                source_time: pushed_at,
            });
        }
        let publish = &mut self.publish;
        publish.planned_at = restores.view.applied();
        publish
            .restored
            .extend(restores.ordered.into_iter().map(|digest| RestoreManifest {
                repository: name.clone(),
                digest,
            }));
        publish
            .repositories
            .extend((!tags.is_empty()).then(|| TagUpdates {
                repository: name.clone(),
                tags,
            }));
        if self.tags.len() + self.skipped.len() + publish.restored.len() > CHANGES_MAX {
            return Err(Invalid(format!("one rewind changes at most {CHANGES_MAX} tags and manifests; use a narrower pattern or a later time")).into());
        }
        Ok(&restores.failed | &restores.planned)
    }
}

/// Returns true if this is the signature tag of an image that already existed at the target time, and signatures have
/// only been added to it since then. Such a tag is not rewound, because a signature rule may now require the new
/// signatures. Referrers that were added after the target time are kept for the same reason.
fn only_adds_signatures(
    view: &dyn MetadataView,
    name: &RepositoryName,
    change: &Move,
    then: &Then<'_>,
) -> Result<bool> {
    let Some(((image, _), now)) = change.tag.attachment().zip(change.from) else {
        return Ok(false);
    };
    let record = query::manifest(view, name, &image)?
        .or(query::deleted_manifest(view, name, &image)?.map(|deleted| deleted.manifest));
    // If the signed image is not found, it may be in another repository, so assume that it existed.
    if record.is_some_and(|record| !then.had(&image, record.pushed_at)) {
        return Ok(false);
    }
    let Some(then) = change.to else {
        return Ok(true);
    };
    let both =
        query::parsed_manifest(view, name, &then)?.zip(query::parsed_manifest(view, name, &now)?);
    Ok(both.is_some_and(|(then, now)| {
        then.layers()
            .iter()
            .all(|layer| now.layers().contains(layer))
            && then
                .manifests()
                .all(|child| now.manifests().any(|other| other == child))
    }))
}

fn too_old(gone: Digest) -> String {
    format!("too old: {gone} can no longer be restored")
}

fn left_at(digest: Option<Digest>) -> String {
    digest.map_or_else(String::new, |digest| {
        format!("; it still points to {digest}, which was set later")
    })
}
