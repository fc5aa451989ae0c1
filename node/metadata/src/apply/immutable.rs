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
    let rules = policy::matching::<Immutables>(scope.state, name)?;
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
    let (mut pending, mut seen) = (
        Vec::from_iter((!rules.is_empty()).then_some(digest)),
        BTreeSet::new(),
    );
    while let Some(digest) = pending.pop() {
        if !seen.insert(digest) {
            continue;
        }
        for tag in manifest::tags_of(scope, repository, &digest)? {
            policy::immutable_by(&rules, &tag).map_or(Ok(()), |rule| Err(refusal(&tag, rule)))?;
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
