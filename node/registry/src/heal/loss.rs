//! Lists the blobs that repair cannot restore, so that operators and tools can supply them from elsewhere.

use std::collections::BTreeSet;

use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query::{self, ImageName, Unfilled};
use metadata::view::{MetadataView, ViewError};
use metadata::{bucket, fill};
use oci::Digest;

use crate::error::{RegistryError, unreadable};
use crate::{Registry, Result};

const PAGE_BLOBS: usize = 256;
/// A page ends once it lists this many images. A single blob also contributes at most this many images.
const PAGE_IMAGES: usize = 2_000;
/// The maximum number of pages of lost blobs that are merged while searching for affected images. The result must fit
/// in one gRPC message.
const SEARCH_PAGES: usize = 40;

/// The reason why a blob cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossKind {
    /// No node holds a copy, or the blob's object in the bucket is damaged.
    Lost,
    /// All copies are on nodes that are down or in a lost region.
    Unavailable,
    /// The only remaining copy is on this node, and it is corrupt.
    Damaged,
    /// A restore has yet to copy the blob from its backup store.
    Unfilled,
}

impl LossKind {
    /// Returns the name used in the output of `clusterctl` and in `/metrics`.
    pub fn name(self) -> &'static str {
        match self {
            LossKind::Lost => "lost",
            LossKind::Unavailable => "unavailable",
            LossKind::Damaged => "damaged",
            LossKind::Unfilled => "unfilled",
        }
    }
}

/// A blob without a readable copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostBlob {
    /// The blob's digest.
    pub digest: Digest,
    /// The blob's size in bytes.
    pub size_bytes: u64,
    /// The reason why the blob cannot be read.
    pub kind: LossKind,
    /// The images that reference the blob. This is empty unless the caller asked for images.
    pub images: Vec<ImageName>,
}

/// A page of lost blobs, sorted by digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossPage {
    /// The lost blobs on this page.
    pub blobs: Vec<LostBlob>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Digest>,
    /// True if the list of images of at least one blob may be truncated.
    pub omits_images: bool,
}

impl Registry {
    /// Returns the page of lost blobs that follows the digest `after`. It reads only this node's state, so it works
    /// without a quorum.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn lost_blobs(&self, after: Option<Digest>, with_images: bool) -> Result<LossPage> {
        // If the blob directory is failing, still list the losses that the replicated state records.
        let damaged = self.blobs.damaged().await.unwrap_or_default();
        let log = self.log.clone();
        let look = move |view: &dyn MetadataView| match with_images {
            true => page_of_images(view, after, &damaged),
            false => page(view, after, damaged, false),
        };
        let read = move || metadata::log::read(&*log, look);
        let page = runtime::blocking(read).await;
        page.map_err(|error| RegistryError::Internal(error.to_string()))?
            .map_err(unreadable)
    }

    /// Returns true if this node knows that the blob's last copy is damaged, either on its own disk or in the bucket.
    /// It does not contact other nodes.
    pub async fn knows_damage(&self, digest: &Digest) -> bool {
        self.is_damaged(digest).await
            || self
                .look(|view| bucket::is_damaged(view, digest))
                .is_ok_and(|seen| seen.value)
    }

    /// Returns the number of blobs that have no recorded copy on any of `nodes`. Blobs that a restore has yet to copy do
    /// not count.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn blobs_outside(&self, nodes: &[NodeId]) -> Result<u64> {
        let counted = self.look(|view| {
            let unfilled = query::unfilled(view, Unfilled::MARKS_COUNTED_MAX)?;
            Ok(query::blobs_outside(view, nodes)? - unfilled.map_or(0, |left| left.blobs))
        });
        Ok(counted?.value)
    }
}

/// Merges pages of lost blobs until enough affected images are found. Blobs of deleted images are listed as lost until
/// they are garbage collected, so a single page may not show whether any existing image is broken.
fn page_of_images(
    view: &dyn MetadataView,
    after: Option<Digest>,
    damaged: &BTreeSet<Digest>,
) -> std::result::Result<LossPage, ViewError> {
    let mut joined = LossPage {
        next: after,
        ..LossPage::default()
    };
    let mut images_named = 0;
    for _ in 0..SEARCH_PAGES {
        let page = page(view, joined.next, damaged.clone(), true)?;
        images_named += page.blobs.iter().flat_map(|blob| &blob.images).count();
        joined.blobs.extend(page.blobs);
        (joined.next, joined.omits_images) = (page.next, page.omits_images);
        if images_named >= PAGE_BLOBS || joined.next.is_none() {
            break;
        }
    }
    Ok(joined)
}

fn page(
    view: &dyn MetadataView,
    after: Option<Digest>,
    mut digests: BTreeSet<Digest>,
    with_images: bool,
) -> std::result::Result<LossPage, ViewError> {
    digests.retain(|digest| Some(*digest) > after);
    digests.extend(bucket::damaged(view, after.as_ref(), PAGE_BLOBS + 1)?);
    digests.extend(query::blobs_without_live_copy(
        view,
        after.as_ref(),
        PAGE_BLOBS + 1,
    )?);
    let topology = Topology::load(view)?;
    let (mut page, mut images_named) = (LossPage::default(), 0);
    for (position, digest) in digests.iter().enumerate() {
        if position == PAGE_BLOBS || images_named >= PAGE_IMAGES {
            return Ok(page);
        }
        page.next = Some(*digest);
        let Some(blob) = query::blob(view, digest)? else {
            continue;
        };
        let kind = if blob.holders.is_empty() && fill::is_unfilled(view, digest)? {
            LossKind::Unfilled
        } else if blob.holders.is_empty() || bucket::is_damaged(view, digest)? {
            LossKind::Lost
        } else if topology.present(&blob.holders).is_empty() {
            LossKind::Unavailable
        } else {
            LossKind::Damaged
        };
        let images = query::images_with(view, digest, if with_images { PAGE_IMAGES } else { 0 })?;
        images_named += images.len();
        page.omits_images |= images.len() == PAGE_IMAGES;
        page.blobs.push(LostBlob {
            digest: *digest,
            size_bytes: blob.size_bytes,
            kind,
            images,
        });
    }
    page.next = None;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, ReportLost};
    use metadata::testing::images::Images;

    use super::*;

    const LOST: usize = 2 * PAGE_BLOBS + 1;

    /// Loses many blobs, of which an image needs those at the given positions in the list.
    fn first_page(needed: &[usize]) -> LossPage {
        let images = Images::new("app");
        let mut blobs = Vec::from_iter((0..LOST).map(|number| format!("blob {number}")));
        blobs.sort_by_cached_key(|blob| Images::digest(blob));
        for (position, blob) in blobs.iter().enumerate() {
            let tag = format!("v{position}");
            let image = images.image(&tag, &[blob], &[&tag]);
            if needed.contains(&position) {
                images.push(image);
            }
            images.apply(Command::ReportLost(ReportLost {
                node: NodeId(1),
                digest: Images::digest(blob),
                is_gone: true,
            }));
        }
        page_of_images(&images.log.snapshot(), None, &BTreeSet::new()).unwrap()
    }

    #[test]
    fn blobs_that_no_image_needs_neither_hide_nor_suggest_one() {
        for needed in [vec![], vec![0], vec![LOST - 1]] {
            let page = first_page(&needed);
            let images = page.blobs.iter().flat_map(|blob| &blob.images);
            let expected = Vec::from_iter(needed.iter().map(|number| format!("app:v{number}")));
            assert_eq!(Vec::from_iter(images.map(ToString::to_string)), expected);
            assert_eq!((page.blobs.len(), page.next), (LOST, None));
        }
    }

    #[test]
    fn a_page_full_of_images_is_not_extended() {
        let page = first_page(&Vec::from_iter(0..LOST));
        assert_eq!(page.blobs.len(), PAGE_BLOBS);
        assert_eq!(page.next, page.blobs.last().map(|blob| blob.digest));
    }
}
