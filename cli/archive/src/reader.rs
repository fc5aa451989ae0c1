//! Opens a snapshot, and rejects it if it was modified after it was signed.

use std::collections::BTreeMap;
use std::io::{BufReader, Read as _};
use std::path::Path;
use std::sync::Arc;

use airgap::{FormatError, Inventory, Signature};
use oci::{Algorithm, Digest};

use crate::content::{Archive, Location};
use crate::encryption::Identities;
use crate::error::At as _;
use crate::layout::{self, INDEX, INVENTORY, MARKER, SIGNATURE};
use crate::parts::{self, Part};
use crate::tree::{Entry, Files, Tree};
use crate::{ArchiveError, Result, stream};

/// Opens a snapshot and verifies its signature. `path` is a directory or a tar file. For a split archive, `path` is the
/// path of any part, with or without the part number.
pub fn open_snapshot(path: &Path, identities: &Identities) -> Result<Archive> {
    let parts = parts::find(path)?;
    match Tree::open(path, &parts, identities).and_then(|tree| read(tree, &parts)) {
        Err(error @ ArchiveError::Unusable(_)) if parts.is_empty() => Err(error),
        // Decryption fails both with a wrong private key and with a corrupt header. Verify the first part, which holds
        // the header, to tell the two apart.
        Err(error @ ArchiveError::Unusable(_)) => Err(parts::blame(&parts[..1], error)),
        opened => opened.map_err(|error| parts::blame(&parts, error)),
    }
}

fn read(tree: Tree, parts: &[Part]) -> Result<Archive> {
    let is_own = |name: &str| {
        name.starts_with("argosy/") || name.starts_with("blobs/") || !tree.is_directory()
    };
    let mut entries = tree
        .entries()
        .filter(|(name, _)| is_own(name) || ["argosy", "blobs", INDEX, MARKER].contains(name));
    if let Some((name, _)) = entries.find(|(_, entry)| !matches!(entry, Entry::File { .. })) {
        return Err(ArchiveError::UnsafePath(name.to_owned()));
    }
    drop(entries);
    let Some(inventory_bytes) = tree.size(INVENTORY) else {
        return Err(ArchiveError::Unusable(format!(
            "{} is not a snapshot: it has no {INVENTORY}; for other archives use `clusterctl import`",
            tree.path.display()
        )));
    };
    Inventory::check_size(inventory_bytes)?;
    let mut files = tree.files();
    let file = files.read(SIGNATURE, Signature::MAX_BYTES)?;
    let (signature, key) = Signature::verify(&file)?;
    require_signed(&mut files, INVENTORY, &signature.inventory)?;
    require_signed(&mut files, INDEX, &signature.index)?;
    if files.read(MARKER, 1024)? != layout::MARKER_CONTENT {
        return Err(ArchiveError::Damaged(format!("{MARKER} was changed")));
    }
    let mut inventory = Inventory::read(BufReader::new(files.open(INVENTORY)?), inventory_bytes)?;
    read_annotations(&mut files, &mut inventory)?;
    if parts
        .first()
        .is_some_and(|part| part.key != key || part.trailer.snapshot != inventory.id)
    {
        return Err(FormatError::BadSignature.into());
    }
    for file in &inventory.files {
        match tree.size(&layout::blob_path(&file.digest)) {
            Some(size) if size == file.size => {}
            Some(size) => {
                return Err(ArchiveError::Damaged(format!(
                    "{} has {size} bytes instead of {}",
                    file.digest, file.size
                )));
            }
            None => return Err(ArchiveError::Damaged(format!("{} is missing", file.digest))),
        }
    }
    if let Some((name, _)) = tree
        .entries()
        .find(|(name, _)| is_own(name) && !is_expected(&inventory, name))
    {
        return Err(ArchiveError::Damaged(format!(
            "{name:?} is not in the signed inventory"
        )));
    }
    drop(files);
    Ok(Archive {
        tag_unix_ms: Vec::new(),
        inventory,
        signature: Some((file, key)),
        parts: parts.to_vec(),
        tree: Arc::new(tree),
        inventory_at: Location::File(INVENTORY.into()),
        locations: BTreeMap::new(),
    })
}

fn read_annotations(files: &mut Files<'_>, inventory: &mut Inventory) -> Result<()> {
    // `index.json` can be larger than the inventory, because it repeats the repository name and the media type for each
    // tag.
    let index = files.open(INDEX)?.take(8 * Inventory::MAX_BYTES);
    layout::read_annotations(BufReader::new(index), inventory)
        .map_err(|error| ArchiveError::Damaged(format!("{INDEX}: {error}")))
}

fn require_signed(files: &mut Files<'_>, name: &str, signed: &Digest) -> Result<()> {
    let tree = files.tree;
    if stream::digest_of(Algorithm::Sha256, files.open(name)?, |_| {}).at(&tree.path)? != *signed {
        return Err(ArchiveError::Damaged(format!(
            "{name} does not match the signature"
        )));
    }
    Ok(())
}

/// Returns true if a snapshot may contain a file with this name. The hidden files that macOS adds when it copies a
/// directory are allowed.
fn is_expected(inventory: &Inventory, name: &str) -> bool {
    [MARKER, INDEX, INVENTORY, SIGNATURE].contains(&name)
        || name
            .rsplit('/')
            .next()
            .is_some_and(|leaf| leaf.starts_with("._") || leaf == ".DS_Store")
        || layout::digest_of(name).is_some_and(|digest| inventory.file(&digest).is_some())
}
