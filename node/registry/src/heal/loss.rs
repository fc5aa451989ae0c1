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
        let read =
            move || metadata::log::read(&*log, |view| page(view, after, damaged, with_images));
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
