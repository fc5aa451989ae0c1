//! The records of the pull-through cache, and the search for an image of a cached tag that can be pulled without the
//! upstream.
//!
//! A cached tag moves as soon as its new index is stored, but a platform's image is stored only when a client pulls it.
//! The tag's history therefore serves as the record of earlier images. See decision 72.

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

/// Returns true if the tag exists and the cache was the last to set it.
pub fn is_cached_tag(view: &dyn MetadataView, name: &RepositoryName, tag: &Tag) -> Read<bool> {
    let last = query::tag_history(view, name, tag, 1)?.pop();
    Ok(last.is_some_and(|last| {
        last.digest.is_some() && last.subject.starts_with(CACHE_SUBJECT_PREFIX)
    }))
}

/// The image of a cached tag that is served while the upstream cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WholeImage {
    /// The tag's newest image that has all platforms which clients have pulled from it or from an earlier image.
    pub digest: Digest,
    /// The change that moved the tag away from this image, or `None` if the tag still points to it.
    pub replaced_by: Option<TagChange>,
    /// The newest later image that has some of the pulled platforms, but not all.
    pub partial: Option<Digest>,
}

/// The platforms that an image lists, and those of them that are stored.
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

/// Searches a cached tag's history for its newest whole image. Returns `None` if no image of the tag has any platform.
///
/// `has_all` says whether the given blobs are available. An edge uses it to search only its own disk.
pub fn whole_image_with(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<WholeImage>> {
    let (mut pulled, mut found) = (BTreeSet::new(), None::<WholeImage>);
    let mut moves = query::tag_moves(view, name, tag)?;
    // An immutable tag always names the same image.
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
            // The tag may have returned to an image that was whole when fewer platforms had been pulled.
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

/// Like [`whole_image_with`], for the whole cluster. The cache stores a manifest only after all of its blobs.
pub fn whole_image(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<WholeImage>> {
    whole_image_with(view, &mut |_| true, name, tag)
}

/// Returns the repository's cached tags whose current image is not whole, each with its current digest and with the
/// earlier image that is served in an outage.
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

/// Returns the earlier images that the repository's cached tags need for an outage, each with such a tag. Rules for
/// untagged images must not delete them.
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
