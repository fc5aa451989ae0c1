//! Defines the records of the pull-through cache, and finds the image that a cached tag can serve while the upstream is
//! down.
//!
//! A cached tag moves as soon as its new index is stored, but a platform's image is stored only once a client has
//! pulled that image. The tag's current image may therefore be incomplete, and the tag's history is then searched for an
//! earlier image. See decision 72.

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, RepositoryName, Tag};
use proto::resource::CachedManifest;

use crate::event::CACHE_SUBJECT_PREFIX;
use crate::imageset::Keepers;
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

/// An image that a cached tag has pointed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagImage {
    /// The image's digest.
    pub digest: Digest,
    /// The change that moved the tag away from this image, or `None` if the tag still points to it.
    pub replaced_by: Option<TagChange>,
}

/// The images of a cached tag that clients can pull without the upstream. A platform is *in use* while the cache holds
/// a manifest for it that one of the tag's images lists, and that a client has pulled or an image set holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pullable {
    /// The newest image that is stored for every platform in use that it lists. Sync rules copy this image.
    pub whole: TagImage,
    /// The image that is served while the upstream cannot be used. It is the newest image that a client has pulled for
    /// any platform, or `whole` if that is newer, so the tag never goes back.
    pub fallback: TagImage,
}

/// The platforms of one image.
#[derive(Default)]
struct Coverage {
    /// Each listed platform, with the digest of its manifest.
    listed: BTreeMap<String, Digest>,
    stored: BTreeSet<String>,
    /// The stored platforms that a client has pulled.
    pulled: BTreeSet<String>,
    /// The platforms that the image puts in use: the pulled ones, or all stored ones if an image set holds the image.
    used: BTreeSet<String>,
}

impl Coverage {
    /// Returns the manifests of the platforms in `used` that the image lists, and that are not stored.
    fn missing(&self, used: &BTreeSet<String>) -> Vec<Digest> {
        let absent = used.difference(&self.stored);
        absent
            .filter_map(|platform| self.listed.get(platform).copied())
            .collect()
    }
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
    let mut platforms = vec![(digest, String::new())];
    for index in &indexes {
        let parsed = query::parsed_manifest(view, name, index)?;
        platforms.extend(parsed.iter().flat_map(oci::Manifest::children_by_platform));
    }
    let mut coverage = Coverage::default();
    for (child, platform) in platforms {
        if stored.contains(&child) {
            let record = resource::get::<Cached>(view, &format!("{name}@{child}"))?;
            if record.is_none_or(|record| !record.body.is_fetched_ahead) {
                coverage.pulled.insert(platform.clone());
            }
            coverage.stored.insert(platform.clone());
        }
        if !indexes.contains(&child) {
            coverage.listed.entry(platform).or_insert(child);
        }
    }
    let is_held = Keepers::of(view, name)?.digest(digest)?.is_some();
    coverage.used = if is_held {
        &coverage.stored
    } else {
        &coverage.pulled
    }
    .clone();
    Ok(coverage)
}

/// Returns the tag's images, oldest first.
fn history(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Vec<(TagImage, Coverage)>> {
    let mut moves = query::tag_moves(view, name, tag)?;
    // An immutable tag must always resolve to the same image, so do not fall back to its earlier images.
    let rules = policy::matching::<Immutables>(view, name)?;
    if policy::immutable_by(&rules, tag).is_some() {
        moves.truncate(1);
    }
    let (mut images, mut next) = (Vec::new(), None);
    for (digest, change) in moves {
        let replaced_by = next.replace(change);
        images.push((
            TagImage {
                digest,
                replaced_by,
            },
            coverage(view, has_all, name, digest)?,
        ));
    }
    images.reverse();
    Ok(images)
}

/// Searches a cached tag's history. Returns `None` if no platform is in use, in which case the tag's current image is
/// as good as any.
///
/// `has_all` returns true if all the given blobs are available. An edge uses this callback to consider only the blobs
/// on its own disk.
pub fn pullable_with(
    view: &dyn MetadataView,
    has_all: &mut dyn FnMut(Vec<Digest>) -> bool,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<Pullable>> {
    let (mut used, mut whole, mut fallback) = (BTreeSet::new(), None::<TagImage>, None);
    for (image, coverage) in history(view, has_all, name, tag)? {
        // A tag that moves back to its whole image has a whole image again.
        let is_back = whole.as_ref().is_some_and(|one| one.digest == image.digest);
        // A platform that the upstream has dropped from the image can never arrive, so it is not required.
        let is_whole =
            is_back || (!coverage.stored.is_empty() && coverage.missing(&used).is_empty());
        if is_whole || !coverage.pulled.is_empty() {
            fallback = Some(image.clone());
        }
        if is_whole {
            whole = Some(image);
        }
        used.extend(coverage.used);
    }
    let found = whole.zip(fallback).filter(|_| !used.is_empty());
    Ok(found.map(|(whole, fallback)| Pullable { whole, fallback }))
}

/// Returns the manifests that the cache should fetch, so that every platform in use survives an outage. They belong to
/// the newest image that a client has pulled, and to `also` if that is the tag's current image.
pub fn wanted_manifests(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
    also: Option<Digest>,
) -> Read<Vec<Digest>> {
    let images = history(view, &mut |_| true, name, tag)?;
    let used = BTreeSet::from_iter(images.iter().flat_map(|(_, one)| one.used.clone()));
    let pulled = images.iter().rfind(|(_, one)| !one.pulled.is_empty());
    let mut wanted = pulled.map_or_else(Vec::new, |(_, one)| one.missing(&used));
    if let Some((_, current)) = images
        .last()
        .filter(|(image, _)| Some(image.digest) == also)
    {
        let missing = current.missing(&used);
        // An image needs one stored platform to become the fallback, even if it lists none that is in use.
        let is_empty = missing.is_empty() && current.stored.is_empty() && !used.is_empty();
        wanted.extend(
            missing
                .into_iter()
                .chain(current.listed.values().next().filter(|_| is_empty).copied()),
        );
    }
    Ok(wanted)
}

/// Like [`pullable_with`], but considers the blobs of the whole cluster. The blobs need no check, because the cache
/// stores a manifest only after it has stored all of the manifest's blobs.
pub fn pullable(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<Pullable>> {
    pullable_with(view, &mut |_| true, name, tag)
}

/// Returns the repository's cached tags whose current image lacks a platform in use. Each item holds the tag, its
/// current digest, and its pullable images.
pub fn incomplete_tags(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Read<Vec<(Tag, Digest, Pullable)>> {
    let mut found = Vec::new();
    if !is_cached(view, name)? {
        return Ok(found);
    }
    for (tag, current) in query::tags_with_prefix(view, name, "")? {
        if query::manifest(view, name, &current)?.is_some_and(|record| record.is_index)
            && is_cached_tag(view, name, &tag)?
            && let Some(images) = pullable(view, name, &tag)?
            && images.whole.digest != current
        {
            found.push((tag, current, images));
        }
    }
    Ok(found)
}

/// Returns each cached tag's fallback and last whole image, where the tag no longer points to them. Such an image may
/// still be served or synced. The result maps the digest of each such image to one tag that needs the image. Rules
/// that delete untagged images must not delete these images.
pub fn earlier_images(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Read<BTreeMap<Digest, Tag>> {
    let mut earlier = BTreeMap::new();
    for (tag, current, Pullable { whole, fallback }) in incomplete_tags(view, name)? {
        let digests = [whole.digest, fallback.digest].into_iter();
        earlier.extend(
            digests
                .filter(|one| *one != current)
                .map(|one| (one, tag.clone())),
        );
    }
    Ok(earlier)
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
