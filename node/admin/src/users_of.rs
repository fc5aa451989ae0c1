//! Finds the images that use a blob or a platform manifest.

use std::collections::HashSet;

use metadata::query::{self, browse};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};

use crate::Result;

/// Calls `visit` with each tag of the repository whose image is `root` or contains it, and with the digest of that image.
/// An untagged image is visited without a tag, unless an index lists it.
pub(crate) fn each_user(
    view: &dyn MetadataView,
    name: &RepositoryName,
    root: Digest,
    mut visit: impl FnMut(Option<Tag>, Digest),
) -> Result<()> {
    let (mut pending, mut seen) = (vec![root], HashSet::new());
    while let Some(digest) = pending.pop() {
        let parents = query::referencing(view, name, &digest, usize::MAX)?;
        // Only the root can be a blob or a missing platform. Every other digest is a manifest that references something.
        if digest != root || query::manifest(view, name, &digest)?.is_some() {
            let tags = browse::tags_of(view, name, &digest, usize::MAX)?;
            if tags.is_empty() && parents.is_empty() {
                visit(None, digest);
            }
            tags.into_iter().for_each(|tag| visit(Some(tag), digest));
        }
        pending.extend(parents.into_iter().filter(|parent| seen.insert(*parent)));
    }
    Ok(())
}
