//! Immutable tags, and what they need.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName, Tag};

use super::{Refusal, Scope, manifest};
use crate::ids::RepositoryId;
use crate::policy::{self, Immutables};
use crate::query;
use crate::response::Rejection;

/// Refuses to move or delete an existing tag that a rule covers.
pub(super) fn check_tag(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    tag: &Tag,
) -> Result<(), Refusal> {
    check_tag_by(scope, name, tag, true)
}

/// [`check_tag`] by the administrators' rules, and optionally the owners'.
pub(super) fn check_tag_by(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    tag: &Tag,
    with_owners: bool,
) -> Result<(), Refusal> {
    let mut rules = policy::matching::<Immutables>(scope.state, name)?;
    rules.retain(|rule| with_owners || !rule.body.by_owner);
    policy::immutable_by(&rules, tag).map_or(Ok(()), |rule| Err(refusal(tag, rule)))
}

/// Refuses to delete a manifest that has such a tag, or that an index with one needs.
pub(super) fn check_manifest(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    repository: RepositoryId,
    digest: Digest,
) -> Result<(), Refusal> {
    let rules = policy::matching::<Immutables>(scope.state, name)?;
    if rules.is_empty() {
        return Ok(());
    }
    each_tag_above(scope, name, repository, digest, |tag| {
        policy::immutable_by(&rules, &tag).map_or(Ok(()), |rule| Err(refusal(&tag, rule)))
    })
}

/// Checks the tags of a manifest and of the indexes that need it.
pub(super) fn each_tag_above(
    scope: &Scope<'_, '_>,
    name: &RepositoryName,
    repository: RepositoryId,
    digest: Digest,
    check: impl Fn(Tag) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let (mut pending, mut seen) = (vec![digest], BTreeSet::new());
    while let Some(digest) = pending.pop() {
        if !seen.insert(digest) {
            continue;
        }
        for tag in manifest::tags_of(scope, repository, &digest)? {
            check(tag)?;
        }
        pending.extend(query::referencing(scope.state, name, &digest, usize::MAX)?);
    }
    Ok(())
}

fn refusal(tag: &Tag, rule: &str) -> Refusal {
    Rejection::Immutable {
        tag: tag.clone(),
        rule: rule.to_owned(),
    }
    .into()
}
