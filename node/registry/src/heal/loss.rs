//! Lists the blobs that repair cannot bring back, for operators and for the tools that supply them.

use std::collections::BTreeSet;

use metadata::bucket;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query::{self, ImageName};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;

use crate::error::{RegistryError, unreadable};
use crate::{Registry, Result};

const PAGE_BLOBS: usize = 256;
/// A page ends once it names this many images, and one blob names no more.
const PAGE_IMAGES: usize = 2_000;
/// How many pages are joined in search of images. The result must fit a gRPC message.
const SEARCH_PAGES: usize = 40;

/// Why a blob cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossKind {
    /// No node holds a copy.
    Lost,
    /// Only nodes that are down, or in a lost region, hold one.
    Unavailable,
    /// Its last copy is on this node, and corrupt.
    Damaged,
}

impl LossKind {
    /// As `clusterctl` and `/metrics` name it.
    pub fn name(self) -> &'static str {
        match self {
            LossKind::Lost => "lost",
            LossKind::Unavailable => "unavailable",
            LossKind::Damaged => "damaged",
        }
    }
}

/// A blob without a readable copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostBlob {
    /// Which.
    pub digest: Digest,
    /// Its length.
    pub size_bytes: u64,
    /// Why.
    pub kind: LossKind,
    /// The images that need it, if they were asked for.
    pub images: Vec<ImageName>,
}

/// A page of lost blobs, by digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossPage {
    /// The blobs.
    pub blobs: Vec<LostBlob>,
    /// Where the next page starts; `None` after the last.
    pub next: Option<Digest>,
    /// Some blob may be in more images than are named.
    pub omits_images: bool,
}

impl Registry {
    /// The lost blobs after `after`, from this node's own state, so that it works without a quorum.
    ///
    /// # Errors
    /// The state cannot be read.
    pub async fn lost_blobs(&self, after: Option<Digest>, with_images: bool) -> Result<LossPage> {
        // A failing blob directory must not hide what the state knows.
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

    /// Whether this node knows, without asking another, that the blob's last copy is damaged.
    pub async fn knows_damage(&self, digest: &Digest) -> bool {
        self.is_damaged(digest).await
            || self
                .look(|view| bucket::is_damaged(view, digest))
                .is_ok_and(|seen| seen.value)
    }

    /// How many blobs have no counted copy on any of `nodes`.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn blobs_outside(&self, nodes: &[NodeId]) -> Result<u64> {
        Ok(self.look(|view| query::blobs_outside(view, nodes))?.value)
    }
}

/// The blobs of deleted images stay lost until they are collected. They must neither hide a broken image, nor suggest one.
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
        let kind = if blob.holders.is_empty() || bucket::is_damaged(view, digest)? {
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
