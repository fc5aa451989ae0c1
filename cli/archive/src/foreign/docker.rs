//! Reads the format that `docker save` wrote before Docker 25. That format has no image manifests, so this module
//! generates them. Image IDs do not change.

use std::collections::{BTreeMap, BTreeSet};

use airgap::Inventory;
use oci::media_type::{OCI_CONFIG, OCI_MANIFEST};
use oci::{Algorithm, Digest, RepositoryName};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Found, Root, Store, names, parse};
use crate::content::Location;
use crate::error::At as _;
use crate::stream::{self, Compression};
use crate::tree::{self, Files, Tree};
use crate::{ArchiveError, Result};

pub(super) const MANIFEST: &str = "manifest.json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Image {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Config {
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<Digest>>,
}

struct Converter<'t> {
    files: Files<'t>,
    /// The descriptors of the layers converted so far, by diff ID. They are cached because images share layers.
    layers: BTreeMap<Digest, Value>,
}

pub(super) fn read(
    tree: &Tree,
    repository: Option<&RepositoryName>,
    found: &mut Found,
) -> Result<()> {
    let mut converter = Converter {
        files: tree.files(),
        layers: BTreeMap::new(),
    };
    let images: Vec<Image> = parse(
        MANIFEST,
        &converter
            .files
            .read(MANIFEST, Inventory::MANIFEST_MAX_BYTES)?,
    )?;
    // Since Docker 25, the archive also has an `index.json` with the original manifests. That index may omit some
    // images, and only the omitted images need to be converted.
    let indexed: BTreeSet<_> = found
        .roots
        .iter()
        .map(|root| (root.repository.clone(), root.tag.clone()))
        .collect();
    let is_indexed = |reference: &String| {
        names::parse(reference).is_ok_and(|(named, tag)| {
            indexed.contains(&(repository.cloned().unwrap_or(named), tag))
        })
    };
    for image in images {
        let mut references = image.repo_tags.clone().unwrap_or_default();
        references.retain(|reference| !is_indexed(reference));
        if references.is_empty() && !indexed.is_empty() {
            continue;
        }
        let label = references.first().unwrap_or(&image.config);
        let digest = match converter.convert(&image, &mut found.known) {
            Ok(digest) => digest,
            Err(error) => {
                found.skip(label, error);
                continue;
            }
        };
        let root = |repository, tag| Root {
            repository,
            tag,
            digest,
            media_type: None,
            store: Store::Known,
            unix_ms: 0,
        };
        match repository {
            _ if !references.is_empty() => {}
            Some(repository) => found.roots.push(root(repository.clone(), None)),
            None => found.skip(
                label,
                "the image was saved by ID; give a name with --repository",
            ),
        }
        for reference in &references {
            match names::parse(reference) {
                Ok((named, tag)) => found
                    .roots
                    .push(root(repository.cloned().unwrap_or(named), tag)),
                Err(error) => found.skip(reference, error),
            }
        }
    }
    Ok(())
}

fn inside(path: &str) -> Result<String> {
    tree::resolve("", path).ok_or_else(|| ArchiveError::UnsafePath(path.to_owned()))
}

impl Converter<'_> {
    /// Generates an OCI manifest for `image`, records the locations of its files in `known`, and returns the manifest's
    /// digest.
    fn convert(&mut self, image: &Image, known: &mut BTreeMap<Digest, Location>) -> Result<Digest> {
        let path = inside(&image.config)?;
        let json = self.files.read(&path, Inventory::MANIFEST_MAX_BYTES)?;
        let id = Digest::of(Algorithm::Sha256, &json);
        let hex = path
            .trim_end_matches(".json")
            .rsplit(['/', ':'])
            .next()
            .unwrap_or_default();
        if let Some(named) = Digest::parse(&format!("sha256:{hex}"))
            .ok()
            .filter(|named| *named != id)
        {
            return Err(ArchiveError::DigestMismatch(named));
        }
        let diff_ids = parse::<Config>(&path, &json)?
            .rootfs
            .diff_ids
            .unwrap_or_default();
        let paths = image.layers.as_deref().unwrap_or_default();
        if diff_ids.len() != paths.len() {
            return Err(ArchiveError::Damaged(format!(
                "{MANIFEST} and {path:?} disagree about the layers"
            )));
        }
        let layers = paths
            .iter()
            .zip(diff_ids)
            .map(|(path, diff_id)| self.layer(&inside(path)?, diff_id, known));
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": { "mediaType": OCI_CONFIG, "digest": id, "size": json.len() },
            "layers": layers.collect::<Result<Vec<_>>>()?,
        });
        let body = manifest.to_string().into_bytes();
        let digest = Digest::of(Algorithm::Sha256, &body);
        known.extend([
            (id, Location::File(path.into())),
            (digest, Location::Generated(body.into())),
        ]);
        Ok(digest)
    }

    /// Returns the OCI descriptor of a layer. Docker saves layers uncompressed, so their digest equals the diff ID.
    /// crane and kaniko save them compressed, so their digest has to be computed.
    fn layer(
        &mut self,
        path: &str,
        diff_id: Digest,
        known: &mut BTreeMap<Digest, Location>,
    ) -> Result<Value> {
        if let Some(descriptor) = self.layers.get(&diff_id) {
            return Ok(descriptor.clone());
        }
        let tree = self.files.tree;
        let compression = Compression::of(&stream::peek(self.files.open(path)?).at(&tree.path)?.0);
        let (digest, suffix) = match compression {
            None => (diff_id, ""),
            Some(Compression::Xz | Compression::Bzip2) => {
                return Err(ArchiveError::Unusable(format!(
                    "the layer {path:?} is compressed with xz or bzip2, which have no OCI media type; pass the image through `docker load` and `docker save`"
                )));
            }
            Some(kind) => {
                let plain = Compression::decoder(compression, self.files.open(path)?);
                if plain
                    .and_then(|plain| stream::digest_of(diff_id.algorithm(), plain, |_| {}))
                    .ok()
                    != Some(diff_id)
                {
                    return Err(ArchiveError::DigestMismatch(diff_id));
                }
                let digest = stream::digest_of(Algorithm::Sha256, self.files.open(path)?, |_| {})
                    .at(&tree.path)?;
                (
                    digest,
                    if kind == Compression::Gzip {
                        "+gzip"
                    } else {
                        "+zstd"
                    },
                )
            }
        };
        known.insert(digest, Location::File(path.into()));
        let descriptor = json!({ "mediaType": format!("{LAYER}{suffix}"), "digest": digest, "size": tree.size(path) });
        self.layers.insert(diff_id, descriptor.clone());
        Ok(descriptor)
    }
}
