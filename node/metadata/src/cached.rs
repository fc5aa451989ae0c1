//! Defines the records of the pull-through cache, and finds the image that a cached tag can serve while the upstream is
//! down.
//!
//! A cached tag moves as soon as its new index is stored, but a platform's image is stored only when a client pulls
//! that platform. The tag's current image may therefore be incomplete, and the tag's history is then searched for an
//! earlier image. See decision 72.

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, RepositoryName, Tag};
use proto::resource::CachedManifest;

use crate::event::CACHE_SUBJECT_PREFIX;
use crate::policy::{self, Immutables};
use crate::query::{self, Attachments, Unneeded};
use crate::record::TagChange;
use crate::resource::{self, Kind};
use crate::view::{MetadataView, ViewError};

type Read<T> = Result<T, ViewError>;

const MANIFESTS_MAX: usize = 10_000;

/// The resource kind that records each cached manifest and when it was last pulled.
pub struct Cached;

impl Kind for Cached {
    type Body = CachedManifest;
    const NAME: &'static str = "cached-manifest";
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: CachedManifest) -> CachedManifest {
        body
    }
}

/// Whether the cache has stored something in the repository.
pub fn is_cached(view: &dyn MetadataView, name: &RepositoryName) -> Read<bool> {
    Ok(!resource::list::<Cached>(view, &format!("{name}@"), None, 1)?.is_empty())
}

/// Returns true if the tag exists and its last change was made by the pull-through cache.
pub fn is_cached_tag(view: &dyn MetadataView, name: &RepositoryName, tag: &Tag) -> Read<bool> {
    let last = query::tag_history(view, name, tag, 1)?.pop();
    Ok(last.is_some_and(|last| {
        last.digest.is_some() && last.subject.starts_with(CACHE_SUBJECT_PREFIX)
    }))
}

/// The image that the cache serves for a tag while the upstream is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WholeImage {
    /// The digest of the tag's newest *whole* image. An image is whole if the cache has stored it for every platform
    /// that clients have pulled, whether they pulled that platform from this image or from an earlier image of the tag.
    pub digest: Digest,
    /// The change that moved the tag away from this image, or `None` if the tag still points to it.
    pub replaced_by: Option<TagChange>,
    /// The newest image of the tag that is later than `digest`, and that is stored for only some of the pulled
    /// platforms.
    pub partial: Option<Digest>,
}

/// The platforms that an image lists, and the subset of those platforms that is stored.
#[derive(Default)]
struct Coverage {
    listed: BTreeSet<String>,
    stored: BTreeSet<String>,
}

fn coverage(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    name: &RepositoryName,
    digest: Digest,
) -> Read<Coverage> {
    let image = query::closure(view, name, [digest], Attachments::None, MANIFESTS_MAX)?;
    let (mut indexes, mut stored) = (BTreeSet::new(), BTreeSet::new());
    for (digest, _, references) in image.manifests {
        if !references.manifests.is_empty() {
            indexes.insert(digest);
        } else if has_all(references.blobs) {
            stored.insert(digest);
        }
    }
    // An image without an index counts as one platform that has no name.
    let mut roles = vec![(digest, String::new())];
    for index in &indexes {
        let parsed = query::parsed_manifest(view, name, index)?;
        roles.extend(parsed.iter().flat_map(oci::Manifest::children_by_role));
    }
    let mut coverage = Coverage::default();
    for (child, role) in roles {
        if stored.contains(&child) {
            coverage.stored.insert(role.clone());
        }
        if !indexes.contains(&child) {
            coverage.listed.insert(role);
        }
    }
    Ok(coverage)
}

/// Searches a cached tag's history for the newest [`WholeImage`]. Returns `None` if none of the tag's images has a
/// stored platform.
///
/// `has_all` returns true if all the given blobs are available. An edge uses this callback to consider only the blobs
/// on its own disk.
pub fn whole_image_with(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<WholeImage>> {
    let (mut pulled, mut found) = (BTreeSet::new(), None::<WholeImage>);
    let mut moves = query::tag_moves(view, name, tag)?;
    // An immutable tag must always resolve to the same image, so do not fall back to its earlier images.
    let rules = policy::matching::<Immutables>(view, name)?;
    if policy::immutable_by(&rules, tag).is_some() {
        moves.truncate(1);
    }
    for (digest, change) in moves.into_iter().rev() {
        let Coverage { listed, stored } = coverage(view, has_all, name, digest)?;
        // A platform that the upstream has dropped from the image can never arrive, so it is not required.
        let has_pulled = pulled.intersection(&listed).all(|one| stored.contains(one));
        if has_pulled && !stored.is_empty() {
            found = Some(WholeImage {
                digest,
                replaced_by: None,
                partial: None,
            });
        } else if let Some(whole) = &mut found {
            // The tag may have moved back to the image that was found earlier. That image was whole at the time,
            // because clients had pulled fewer platforms.
            if whole.digest == digest {
                whole.replaced_by = None;
            } else {
                whole.replaced_by.get_or_insert(change);
                whole.partial = (!stored.is_empty()).then_some(digest).or(whole.partial);
            }
        }
        pulled.extend(stored);
    }
    Ok(found)
}

/// Like [`whole_image_with`], but considers the blobs of the whole cluster. The blobs need no check, because the cache
/// stores a manifest only after it has stored all of the manifest's blobs.
pub fn whole_image(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<WholeImage>> {
    whole_image_with(view, &mut |_| true, name, tag)
}

/// Returns the repository's cached tags whose current image lacks a platform that clients have pulled before. Each item
/// holds the tag, its current digest, and the earlier image that is served while the upstream is down.
pub fn incomplete_tags(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Read<Vec<(Tag, Digest, WholeImage)>> {
    let mut found = Vec::new();
    if !is_cached(view, name)? {
        return Ok(found);
    }
    for (tag, current) in query::tags_with_prefix(view, name, "")? {
        if query::manifest(view, name, &current)?.is_some_and(|record| record.is_index)
            && is_cached_tag(view, name, &tag)?
            && let Some(whole) = whole_image(view, name, &tag)?
            && whole.digest != current
        {
            found.push((tag, current, whole));
        }
    }
    Ok(found)
}

/// Returns the repository's fallback images. While the upstream is down, a cached tag may be served from an image that
/// the tag pointed to earlier. The result maps the digest of each such image to one tag that needs the image. Rules
/// that delete untagged images must not delete these images.
pub fn earlier_images(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Read<BTreeMap<Digest, Tag>> {
    let tags = incomplete_tags(view, name)?.into_iter();
    Ok(tags.map(|(tag, _, whole)| (whole.digest, tag)).collect())
}

/// Removes the manifests that [`earlier_images`] returns from the candidates for garbage collection.
pub fn without_earlier_images(
    view: &dyn MetadataView,
    mut candidates: Vec<Unneeded>,
) -> Read<Vec<Unneeded>> {
    let names = BTreeSet::from_iter(candidates.iter().map(|one| one.repository.clone()));
    for name in names {
        let earlier = earlier_images(view, &name)?;
        candidates
            .retain(|one| one.repository != name || !earlier.contains_key(&one.manifest.digest));
    }
    Ok(candidates)
}
