//! Creates the layer patches of an export. The patches are buffered in a temporary file, because the signed inventory
//! lists their digests but must precede them in the archive.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::sync::Arc;

use airgap::{File, Inventory, Patch};
use archive::Writer;
use delta::{Base, DeltaError, Sketch};
use oci::{Algorithm, Digest, Hasher};
use proto::admin::PatchBases;

use super::layers::{self, LayerError, Sink};
use crate::client::CommandError;
use crate::holders::Holders;
use crate::progress::Progress;

/// A base layer must contain more than this percentage of the new layer's content to be used for a patch. The search
/// for a better base stops at `SHARED_ENOUGH` percent.
const SHARED_MIN: usize = 10;
const SHARED_ENOUGH: usize = 70;
/// The maximum size of a patch, as a percentage of the layer's size. A larger patch saves too little to justify
/// depending on a base layer.
const PATCH_MAX_PERCENT: u64 = 80;
const SKETCHES_KEPT: usize = 128;

pub(super) struct Patches {
    holders: Arc<Holders>,
    /// The cached content sample of each layer, used to compare layers. `None` for a blob that cannot be read as gzip
    /// or tar.
    sketches: BTreeMap<Digest, Option<Arc<Sketch>>>,
    spool: Option<Arc<std::fs::File>>,
    offsets: BTreeMap<Digest, u64>,
    spooled_bytes: u64,
}

impl Patches {
    pub(super) fn new(holders: Arc<Holders>) -> Patches {
        Patches {
            holders,
            sketches: BTreeMap::new(),
            spool: None,
            offsets: BTreeMap::new(),
            spooled_bytes: 0,
        }
    }

    /// Creates patches for `layers` where that saves enough space, and records them in `inventory`. Returns a warning
    /// for each layer for which this failed.
    pub(super) async fn make(
        &mut self,
        inventory: &mut Inventory,
        layers: &[PatchBases],
    ) -> Vec<String> {
        let layers = Vec::from_iter(layers.iter().filter_map(|one| {
            Some((
                *inventory.file(&Digest::parse(&one.layer).ok()?)?,
                &one.bases,
            ))
        }));
        let progress =
            Progress::of_bytes("patching", layers.iter().map(|(layer, _)| layer.size).sum());
        let (mut made, mut warnings, mut done_bytes) = (Vec::new(), Vec::new(), 0);
        for (layer, bases) in layers {
            match self.make_one(layer, bases, &progress).await {
                Ok(patch) => made.extend(patch),
                Err(error) => warnings.push(format!(
                    "failed to patch {}, so the whole layer is exported: {error}",
                    layer.digest
                )),
            }
            done_bytes += layer.size;
            progress.set_bytes(done_bytes);
        }
        inventory.add_patches(&made);
        warnings
    }

    async fn make_one(
        &mut self,
        layer: File,
        bases: &[String],
        progress: &Progress,
    ) -> Result<Option<(Patch, u64)>, LayerError> {
        let Some(base) = self.choose(layer.digest, bases).await? else {
            return Ok(None);
        };
        let spool = match &self.spool {
            Some(spool) => spool.clone(),
            None => self.spool.insert(Arc::new(layers::scratch()?)).clone(),
        };
        let (unpacked, offset) = (
            layers::unpack(&self.holders, base).await?,
            self.spooled_bytes,
        );
        let work = move |blob| spool_patch(&unpacked, (layer, blob), &spool, offset);
        let Some(file) = layers::read(&self.holders, layer.digest, Some(progress), work).await?
        else {
            return Ok(None);
        };
        self.offsets.insert(file.digest, offset);
        self.spooled_bytes += file.size;
        Ok(Some((
            Patch {
                layer,
                base,
                file: file.digest,
            },
            file.size,
        )))
    }

    async fn choose(
        &mut self,
        layer: Digest,
        bases: &[String],
    ) -> Result<Option<Digest>, LayerError> {
        let Some(wanted) = self.sketch(layer).await? else {
            return Ok(None);
        };
        let (mut best, mut most) = (Ok(None), SHARED_MIN);
        for base in bases.iter().flat_map(|text| Digest::parse(text)) {
            let shared = match self.sketch(base).await {
                Ok(sketch) => sketch.map_or(0, |sketch| wanted.percent_in(&sketch)),
                Err(error) if most == SHARED_MIN => {
                    best = Err(error);
                    continue;
                }
                Err(_) => continue,
            };
            if shared > most {
                (best, most) = (Ok(Some(base)), shared);
            }
            if most >= SHARED_ENOUGH {
                break;
            }
        }
        best
    }

    async fn sketch(&mut self, digest: Digest) -> Result<Option<Arc<Sketch>>, LayerError> {
        if let Some(known) = self.sketches.get(&digest) {
            return Ok(known.clone());
        } else if self.sketches.len() == SKETCHES_KEPT {
            self.sketches.clear();
        }
        let sketch = layers::read(&self.holders, digest, None, |blob| {
            Ok(Sketch::of(blob).ok().map(Arc::new))
        })
        .await?;
        self.sketches.insert(digest, sketch.clone());
        Ok(sketch)
    }

    pub(super) fn has(&self, file: &File) -> bool {
        self.offsets.contains_key(&file.digest)
    }

    pub(super) fn write(&self, file: &File, writer: &mut Writer) -> Result<(), CommandError> {
        writer.file(file)?;
        let mut copy = || {
            let (mut spool, offset) = self
                .spool
                .as_deref()
                .zip(self.offsets.get(&file.digest))
                .ok_or(io::ErrorKind::NotFound)?;
            spool.seek(SeekFrom::Start(*offset))?;
            io::copy(
                &mut spool.take(file.size),
                &mut Sink(|piece: &[u8]| writer.write(piece).map_err(io::Error::other)),
            )
        };
        copy()
            .map(drop)
            .map_err(|error| CommandError::Refused(format!("failed to write a patch: {error}")))
    }
}

/// Writes a patch to `spool` at `offset`, and verifies it by rebuilding the layer. Returns the patch's digest and size,
/// or `None` if it saves too little space.
fn spool_patch(
    base: &Base,
    (layer, blob): (File, impl Read),
    mut spool: &std::fs::File,
    offset: u64,
) -> Result<Option<File>, LayerError> {
    let (mut hasher, mut size, limit) = (
        Hasher::new(Algorithm::Sha256),
        0,
        layer.size / 100 * PATCH_MAX_PERCENT,
    );
    spool
        .seek(SeekFrom::Start(offset))
        .map_err(DeltaError::Scratch)?;
    let sink = Sink(|piece: &[u8]| {
        hasher.update(piece);
        size += piece.len() as u64;
        if size > limit {
            Err(io::ErrorKind::FileTooLarge.into())
        } else {
            spool.write_all(piece)
        }
    });
    match delta::make(base, blob, sink, layers::threads()) {
        _ if size > limit => return Ok(None),
        Err(DeltaError::Io(error)) => return Err(LayerError::Scratch { error }),
        made => made?,
    }
    spool
        .seek(SeekFrom::Start(offset))
        .map_err(DeltaError::Scratch)?;
    layers::rebuild(base, spool.take(size), layer, |_| true)?;
    Ok(Some(File {
        digest: hasher.finish(),
        size,
    }))
}
