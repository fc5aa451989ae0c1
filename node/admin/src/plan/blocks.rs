//! Finds the tags that a new block prevents from being pulled, and the tags that can be pulled again after a block is
//! lifted.

use std::collections::{BTreeMap, BTreeSet};

use ::policy::block::{Blocked, Blocks};
use metadata::command::ChangeResources;
use metadata::policy::patterns;
use metadata::query;
use metadata::resource::{self, Kind as _};
use metadata::view::MetadataView;
use mirror::sync::Rules as SyncRules;
use oci::{Digest, RepositoryName, Tag, glob_matches};

use super::{Action, Planner, counted};
use crate::Result;
use crate::governance::users_of::each_user;

/// Returns the names of the blocks that `change` writes or deletes.
pub(super) fn changed(change: &ChangeResources) -> impl Iterator<Item = &str> {
    let puts = change.puts.iter().map(|one| (&one.kind, &one.name));
    let deletes = change.deletes.iter().map(|one| (&one.kind, &one.name));
    let blocks = puts
        .chain(deletes)
        .filter(|(kind, _)| *kind == Blocks::NAME);
    blocks.map(|(_, name)| name.as_str())
}

/// Returns the tags that the changed blocks may affect, each with the digest of its image. A tag is included if its
/// image is or contains one of the blocked manifests.
fn candidates(
    [view, after]: [&dyn MetadataView; 2],
    change: &ChangeResources,
) -> Result<BTreeMap<(RepositoryName, Tag), Digest>> {
    let mut tags = BTreeMap::new();
    for name in changed(change) {
        let (pattern, root) = patterns(name);
        let block = resource::get::<Blocks>(after, name)?.or(resource::get::<Blocks>(view, name)?);
        let platforms = block
            .map(|stored| stored.body.platforms)
            .unwrap_or_default();
        let digests = platforms.iter().map(String::as_str).chain([root]);
        let digests = Vec::from_iter(digests.flat_map(Digest::parse));
        for repository in query::matching_repositories(view, &[pattern.parse()?], None, usize::MAX)?
        {
            for digest in &digests {
                each_user(view, &repository, *digest, |tag, image| {
                    tags.extend(tag.map(|tag| ((repository.clone(), tag), image)));
                })?;
            }
        }
    }
    Ok(tags)
}

/// Returns true if a sync rule pushes any of the repositories to another registry.
fn is_pushed_elsewhere(view: &dyn MetadataView, names: &BTreeSet<RepositoryName>) -> Result<bool> {
    let rules = resource::list::<SyncRules>(view, "", None, usize::MAX)?;
    let pushing = rules.iter().filter(|rule| rule.body.is_push);
    let mut patterns = pushing.flat_map(|rule| &rule.body.repositories);
    Ok(patterns.any(|pattern| {
        names
            .iter()
            .any(|name| glob_matches(pattern, name.as_str()))
    }))
}

/// Adds the effects of the changed blocks to the plan.
pub(super) fn note_blocks(
    [view, after]: [&dyn MetadataView; 2],
    change: &ChangeResources,
    planner: &mut Planner,
) -> Result<()> {
    let roots =
        BTreeSet::from_iter(changed(change).flat_map(|name| Digest::parse(patterns(name).1)));
    if roots.is_empty() {
        return Ok(());
    }
    let (before, now) = (Blocked::load(view)?, Blocked::load(after)?);
    let mut tags = Vec::from_iter(candidates([view, after], change)?);
    // A plan lists only a limited number of tags. Put the tags of images that are affected indirectly first, because
    // the caller may not expect them.
    tags.sort_by_key(|(_, digest)| roots.contains(digest));
    let (mut others, mut example, mut refused_in) = (0_u64, None, BTreeSet::new());
    for ((name, tag), digest) in tags {
        let target = format!("{name}:{tag}");
        match (
            before.refusal(view, &name, &name, digest)?,
            now.refusal(view, &name, &name, digest)?,
        ) {
            (None, Some(reason)) => {
                if !roots.contains(&digest) {
                    others += 1;
                    example.get_or_insert_with(|| target.clone());
                }
                planner.effect(Action::Refuse, target, &reason);
                refused_in.insert(name);
            }
            (Some(_), None) => planner.effect(Action::Allow, target, ""),
            _ => {}
        }
    }
    planner.hint(example.map(|example| {
        let tags = counted(others, "tag");
        format!(
            "this also refuses pulls of {tags} of other images, such as {example}, because of a shared platform manifest"
        )
    }));
    if change.puts.iter().any(|put| put.kind == Blocks::NAME) {
        let note = "a block refuses manifests, so the layers stay readable by their digests; to \
            remove a leaked secret, delete the image too";
        planner.note([note.to_owned()]);
    }
    if is_pushed_elsewhere(view, &refused_in)? {
        let note = "a sync rule pushes this image to another registry, and does not copy the \
            block; block the image there too";
        planner.note([note.to_owned()]);
    }
    Ok(())
}
