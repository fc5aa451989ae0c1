//! Follows roots to their manifests and blobs, and makes an inventory of the complete ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use airgap::{File, Inventory, ManifestEntry, Repository, Source, TagEntry};
use oci::{Digest, Manifest, MediaType, RepositoryName, Tag};

use super::{Found, Root, Selected, Skipped, Store, distribution};
use crate::content::{Archive, Location};
use crate::tree::{Files, Tree};
use crate::{ArchiveError, Result, layout};

const DEPTH_MAX: usize = 8;

/// Where content is, and its size.
type Stored = (Location, u64);

#[derive(Clone, Debug, thiserror::Error)]
enum Problem {
    #[error("{0} is missing")]
    Missing(Digest),
    #[error("{0} does not match its digest")]
    Damaged(Digest),
    #[error("{0}: {1}")]
    Invalid(Digest, String),
}

#[derive(Default)]
struct Contents {
    manifests: Vec<ManifestEntry>,
    /// Each manifest is read once, however many indexes list it.
    visited: BTreeMap<Digest, std::result::Result<(), Problem>>,
    tags: BTreeMap<Tag, Digest>,
    reported: BTreeSet<Digest>,
}

struct Walk<'a> {
    files: Files<'a>,
    found: &'a Found,
    damaged: &'a BTreeSet<Digest>,
    content: BTreeMap<Digest, Stored>,
    warnings: Vec<String>,
}

pub(super) fn select(
    tree: &Arc<Tree>,
    found: &Found,
    damaged: &BTreeSet<Digest>,
) -> Result<Selected> {
    let mut walk = Walk {
        files: tree.files(),
        found,
        damaged,
        content: BTreeMap::new(),
        warnings: Vec::new(),
    };
    let (mut repositories, mut skipped) = (
        BTreeMap::<&RepositoryName, Contents>::new(),
        found.skipped.clone(),
    );
    // Tags first, so that a broken image is reported once, and by its tag.
    let (tagged, untagged): (Vec<&Root>, Vec<&Root>) =
        found.roots.iter().partition(|root| root.tag.is_some());
    for root in tagged.into_iter().chain(untagged) {
        let contents = repositories.entry(&root.repository).or_default();
        let is_reported = root.tag.is_none() && contents.reported.contains(&root.digest);
        let outcome = walk.visit(root, contents, root.digest, root.media_type.as_ref(), 0);
        let name = root
            .tag
            .as_ref()
            .map_or(format!("{}@{}", root.repository, root.digest), |tag| {
                format!("{}:{tag}", root.repository)
            });
        let reason = match (outcome, &root.tag) {
            (Ok(()), Some(tag))
                if *contents.tags.entry(tag.clone()).or_insert(root.digest) != root.digest =>
            {
                format!("the archive gives this name to {} too", root.digest)
            }
            (Err(problem), _) if !is_reported => problem.to_string(),
            _ => continue,
        };
        contents.reported.insert(root.digest);
        skipped.push(Skipped { name, reason });
    }
    let warnings = walk.warnings;
    let archive = assemble(tree, repositories, walk.content)?;
    Ok(Selected {
        archive,
        skipped,
        warnings,
    })
}

fn assemble(
    tree: &Arc<Tree>,
    repositories: BTreeMap<&RepositoryName, Contents>,
    content: BTreeMap<Digest, Stored>,
) -> Result<Archive> {
    let repositories = repositories.into_iter().map(|(name, contents)| Repository {
        manifests: contents.manifests,
        tags: contents
            .tags
            .into_iter()
            .map(|(name, digest)| TagEntry {
                name,
                digest,
                from: None,
            })
            .collect(),
        ..Repository::new(name.clone())
    });
    let inventory = Inventory {
        id: "archive".to_owned(),
        source: Source {
            cluster: "none".to_owned(),
            revision: 0,
        },
        repositories: repositories
            .filter(|repository| !repository.is_empty())
            .collect(),
        files: content
            .iter()
            .map(|(digest, (_, size))| File {
                digest: *digest,
                size: *size,
            })
            .collect(),
        ..Inventory::default()
    };
    Ok(Archive {
        inventory_at: Location::Generated(inventory.to_json()?.into()),
        inventory,
        signature: None,
        parts: Vec::new(),
        tree: tree.clone(),
        locations: content
            .into_iter()
            .map(|(digest, (location, _))| (digest, location))
            .collect(),
    })
}

impl Walk<'_> {
    /// Layers that need not be distributed come along if they are there.
    fn blobs(
        &self,
        store: &Store,
        manifest: &Manifest,
    ) -> std::result::Result<Vec<(Digest, Stored)>, Problem> {
        let is_extra = |layer: &&oci::Descriptor| {
            layer.media_type.is_nondistributable() && self.locate(store, &layer.digest).is_ok()
        };
        let blobs = manifest
            .blobs()
            .chain(manifest.layers().iter().filter(is_extra));
        let located = blobs.map(|blob| match self.locate(store, &blob.digest)? {
            (_, size) if size != blob.size_bytes => Err(Problem::Damaged(blob.digest)),
            located => Ok((blob.digest, located)),
        });
        located.collect()
    }

    fn locate(&self, store: &Store, digest: &Digest) -> std::result::Result<Stored, Problem> {
        if self.damaged.contains(digest) {
            return Err(Problem::Damaged(*digest));
        }
        let location = match store {
            Store::Layout(prefix) => Some(Location::File(
                format!("{prefix}{}", layout::blob_path(digest)).into(),
            )),
            Store::Distribution(prefix) => Some(Location::File(
                distribution::blob_path(prefix, digest).into(),
            )),
            Store::Known => self.found.known.get(digest).cloned(),
        };
        let size = location
            .as_ref()
            .and_then(|location| location.size(self.files.tree));
        location.zip(size).ok_or(Problem::Missing(*digest))
    }

    fn manifest(
        &mut self,
        location: &Location,
        digest: Digest,
        hint: Option<&MediaType>,
    ) -> std::result::Result<Manifest, Problem> {
        let invalid = |error: &dyn ToString| Problem::Invalid(digest, error.to_string());
        let body = match location.manifest(&mut self.files, &digest) {
            Err(ArchiveError::DigestMismatch(_)) => return Err(Problem::Damaged(digest)),
            read => read.map_err(|error| invalid(&error))?,
        };
        // The body need not name its type, and Docker's registry does not store it.
        let guesses = [
            hint.cloned(),
            Some(MediaType::oci_manifest()),
            Some(MediaType::oci_index()),
        ];
        Manifest::parse(None, &body)
            .or_else(|error| {
                guesses
                    .iter()
                    .find_map(|guess| Manifest::parse(guess.as_ref(), &body).ok())
                    .ok_or(error)
            })
            .map_err(|error| invalid(&error))
    }

    fn visit(
        &mut self,
        root: &Root,
        contents: &mut Contents,
        digest: Digest,
        hint: Option<&MediaType>,
        depth: usize,
    ) -> std::result::Result<(), Problem> {
        if let Some(outcome) = contents.visited.get(&digest) {
            return outcome.clone();
        }
        let outcome = self.add(root, contents, digest, hint, depth);
        contents.visited.insert(digest, outcome.clone());
        outcome
    }

    fn add(
        &mut self,
        root: &Root,
        contents: &mut Contents,
        digest: Digest,
        hint: Option<&MediaType>,
        depth: usize,
    ) -> std::result::Result<(), Problem> {
        if depth > DEPTH_MAX {
            return Err(Problem::Invalid(
                digest,
                format!("indexes are nested deeper than {DEPTH_MAX}"),
            ));
        }
        let own = self.locate(&root.store, &digest)?;
        let manifest = self.manifest(&own.0, digest, hint)?;
        let mut content = self.blobs(&root.store, &manifest)?;
        content.push((digest, own));
        let (mut absent, mut has_image) = (Vec::new(), false);
        for child in manifest.manifests() {
            match self.visit(
                root,
                contents,
                child.digest,
                Some(&child.media_type),
                depth + 1,
            ) {
                Err(problem @ Problem::Missing(_)) => absent.push(problem),
                Err(problem) => return Err(problem),
                // BuildKit's attestations are no images.
                Ok(()) => {
                    has_image |= child
                        .platform
                        .as_ref()
                        .is_none_or(|platform| platform.os != "unknown")
                }
            }
        }
        // `docker save` writes the whole index, but only the platforms that were pulled.
        if let Some(problem) = absent.first() {
            let all = manifest.manifests().count();
            if !has_image {
                return Err(problem.clone());
            }
            self.warnings.push(format!(
                "{}@{digest} lacks {} of its {all} manifests",
                root.repository,
                absent.len()
            ));
        }
        self.content.extend(content);
        contents.manifests.push(ManifestEntry {
            digest,
            media_type: manifest.media_type().clone(),
            sparse: !absent.is_empty(),
        });
        Ok(())
    }
}
