//! Finds the images that use a blob or a platform manifest.

use std::collections::HashSet;

use metadata::query::{self, browse};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};

use crate::Result;

/// Finds the images in the repository that are `root` or contain it, and calls `visit` with each of their tags and the
/// image's digest. If such an image has no tag and no index lists it, `visit` is called once with `None` as the tag.
pub(crate) fn each_user(
    view: &dyn MetadataView,
    name: &RepositoryName,
    root: Digest,
    mut visit: impl FnMut(Option<Tag>, Digest),
) -> Result<()> {
    let (mut pending, mut seen) = (vec![root], HashSet::new());
    while let Some(digest) = pending.pop() {
        let parents = query::referencing(view, name, &digest, usize::MAX)?;
        // `root` may be a blob or a missing platform manifest, so check that it is a stored manifest. The other digests
        // need no check, because each was found as a manifest that references something.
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
