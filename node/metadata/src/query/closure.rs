//! Computes the closure of stored images: all manifests that belong to them.

use oci::closure::{Links, Step, Walk};
use oci::{Digest, Manifest, Platforms, RepositoryName, Tag};

use super::{
    ManifestRecord, ReferencesRecord, manifest, manifest_digests, references, tags_with_prefix,
};
use crate::view::{MetadataView, ViewError};

/// A set of manifests together with their child manifests and attachments.
#[derive(Clone, Debug, Default)]
pub struct Closure {
    /// The manifests that were found. A child manifest comes before the index that lists it.
    pub manifests: Vec<(Digest, ManifestRecord, ReferencesRecord)>,
    /// The attachment tags that were followed, such as cosign's signature tags.
    pub tags: Vec<(Tag, Digest)>,
    /// The manifests that are referenced but missing from the repository.
    pub absent: Vec<Digest>,
    /// The manifests that were skipped because their platform was not selected.
    pub left_out: Vec<Digest>,
}

/// Selects the attachments that a closure includes, in addition to the child manifests of indexes.
#[derive(Clone, Copy)]
pub enum Attachments<'a> {
    /// Follows no attachments.
    None,
    /// Follows referrers, and the attachment tags that the function accepts.
    With(&'a dyn Fn(&Tag) -> Result<bool, ViewError>),
}

impl Attachments<'_> {
    /// Follows referrers and all attachment tags.
    pub const ALL: Attachments<'static> = Attachments::With(&|_| Ok(true));
}

/// Returns the manifests that are reachable from `roots` in a repository. It stops after `limit` manifests.
pub fn closure(
    view: &dyn MetadataView,
    name: &RepositoryName,
    roots: impl IntoIterator<Item = Digest>,
    attachments: Attachments<'_>,
    limit: usize,
) -> Result<Closure, ViewError> {
    closure_for(view, name, roots, attachments, &Platforms::default(), limit)
}

/// Reads and parses a manifest, including a deleted one that can still be restored.
pub fn parsed_manifest(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Manifest>, ViewError> {
    let Some(repository) = super::repository(view, name)? else {
        return Ok(None);
    };
    let body = view.get(&crate::key::manifest_body(repository, digest))?;
    Ok(body.and_then(|body| Manifest::parse_stored(None, &body).ok()))
}

/// Like [`closure`], but follows only the selected platforms of each index.
pub fn closure_for(
    view: &dyn MetadataView,
    name: &RepositoryName,
    roots: impl IntoIterator<Item = Digest>,
    attachments: Attachments<'_>,
    platforms: &Platforms,
    limit: usize,
) -> Result<Closure, ViewError> {
    let (mut walk, mut open, mut closure) = (Walk::new(roots), Vec::new(), Closure::default());
    while let Some(step) = walk.step().filter(|_| closure.manifests.len() < limit) {
        let digest = match step {
            Step::Read(digest) => digest,
            Step::Store(_) => {
                closure.manifests.extend(open.pop());
                continue;
            }
            Step::Tag(tag, digest) => {
                closure.tags.push((tag, digest));
                continue;
            }
        };
        let Some(record) = manifest(view, name, &digest)? else {
            closure.absent.push(digest);
            continue;
        };
        let named = references(view, name, &digest)?.unwrap_or_default();
        let mut links = Links {
            children: named.manifests.clone(),
            ..Links::default()
        };
        if record.is_index
            && !platforms.is_all()
            && let Some(index) = parsed_manifest(view, name, &digest)?
        {
            let left_out = platforms.left_out(&index);
            links.children.retain(|child| !left_out.contains(child));
            closure.left_out.extend(left_out);
        }
        if let Attachments::With(is_wanted) = attachments {
            links.referrers = manifest_digests(view, name, Some(&digest))?;
            for (tag, target) in tags_with_prefix(view, name, Tag::fallback(&digest).as_str())? {
                if is_wanted(&tag)? {
                    links.tags.push((tag, target));
                }
            }
        }
        walk.follow(digest, links);
        open.push((digest, record, named));
    }
    Ok(closure)
}
