//! The manifests that the source has deleted since a delta's base.

use airgap::Repository;
use metadata::query;
use metadata::view::MetadataView;
use oci::Digest;

use super::state::Held;
use crate::Result;

/// Returns the manifests that were sent to the destination earlier and have since been deleted at the source. Manifests
/// that still exist but are no longer selected are recorded in `after`, because a later delta may have to remove them.
pub(super) fn track(
    view: &dyn MetadataView,
    changes: &Repository,
    before: &Held,
    after: &mut Held,
) -> Result<Vec<Digest>> {
    let (name, mut removed) = (&changes.name, Vec::new());
    for digest in before
        .manifests
        .union(&before.former)
        .filter(|digest| !after.manifests.contains(digest))
    {
        if query::manifest(view, name, digest)?.is_some() {
            after.former.insert(*digest);
        } else if !before.orphans.contains(digest) {
            removed.push(*digest);
        }
    }
    // The destination may keep an image that the source deleted, and then still needs the image's signatures. Mark
    // those signatures as orphans. When the source later garbage collects an orphan, that is not exported as a
    // deletion.
    for digest in &removed {
        after
            .orphans
            .extend(query::manifest_digests(view, name, Some(digest))?);
    }
    for digest in &before.orphans {
        if let Some(subject) =
            query::manifest(view, name, digest)?.and_then(|record| record.subject)
            && query::manifest(view, name, &subject)?.is_none()
        {
            after.orphans.insert(*digest);
        }
    }
    for subject in changes
        .deleted
        .iter()
        .filter_map(|tag| airgap::attached_to(&tag.name))
    {
        removed.extend(
            query::manifest(view, name, &subject)?
                .is_none()
                .then_some(subject),
        );
    }
    removed.sort_unstable();
    removed.dedup();
    Ok(removed)
}
