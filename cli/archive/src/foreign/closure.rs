//! Finds all manifests and blobs of each image that an archive names, and builds an inventory of the images that are
//! complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use airgap::{File, Inventory, ManifestEntry, Repository, Source, TagEntry};
use oci::closure::{Completeness, DEPTH_MAX, Links, Step, Walk};
use oci::distribution;
use oci::{Digest, Manifest, MediaType, RepositoryName, Tag};

use super::{Found, Root, Selected, Skipped, Store};
use crate::content::{Archive, Location};
use crate::tree::{Files, Tree};
use crate::{ArchiveError, Result, layout};

/// The location of a blob or manifest, and its size in bytes.
type Stored = (Location, u64);

#[derive(Clone, Debug, thiserror::Error)]
enum Problem {
    #[error("{0} is missing")]
    Missing(Digest),
    #[error("{0} does not match its digest")]
    Damaged(Digest),
    #[error(
        "{0} is an empty file; zot may keep this blob in another repository, so import zot's whole root directory"
    )]
    Empty(Digest),
    #[error("{0} cannot be read: {1}")]
    Unreadable(Digest, String),
    #[error("{0}: {1}")]
    Invalid(Digest, String),
}

#[derive(Default)]
struct Contents {
    manifests: Vec<ManifestEntry>,
    /// The result of checking each manifest, cached so that a manifest is read only once even if several indexes list
    /// it.
    visited: BTreeMap<Digest, std::result::Result<(), Problem>>,
    /// The digest that each tag points to, and the time at which the tag was set, in Unix milliseconds.
    tags: BTreeMap<Tag, (Digest, u64)>,
    reported: BTreeSet<Digest>,
}

struct Reader<'a> {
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
    let mut reader = Reader {
        files: tree.files(),
        found,
        damaged,
        content: BTreeMap::new(),
        warnings: found.warnings.clone(),
    };
    let (mut repositories, mut skipped) = (
        BTreeMap::<&RepositoryName, Contents>::new(),
        found.skipped.clone(),
    );
    // Visit tagged manifests first, so that a broken image is reported only once, under its tag.
    let (tagged, untagged): (Vec<&Root>, Vec<&Root>) =
        found.roots.iter().partition(|root| root.tag.is_some());
    for root in tagged.into_iter().chain(untagged) {
        let contents = repositories.entry(&root.repository).or_default();
        let is_reported = root.tag.is_none() && contents.reported.contains(&root.digest);
        let outcome = reader.visit(root, contents);
        let name = root
            .tag
            .as_ref()
            .map_or(format!("{}@{}", root.repository, root.digest), |tag| {
                format!("{}:{tag}", root.repository)
            });
        let reason = match (outcome, &root.tag) {
            (Ok(()), Some(tag))
                if contents
                    .tags
                    .entry(tag.clone())
                    .or_insert((root.digest, root.unix_ms))
                    .0
                    != root.digest =>
            {
                format!(
                    "the archive also gives this name to a different image, {}",
                    root.digest
                )
            }
            (Err(problem), _) if !is_reported => problem.to_string(),
            _ => continue,
        };
        contents.reported.insert(root.digest);
        skipped.push(Skipped { name, reason });
    }
    let warnings = reader.warnings;
    let archive = assemble(tree, repositories, reader.content)?;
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
    let tags = repositories
        .values()
        .flat_map(|contents| contents.tags.values());
    let times = Some(Vec::from_iter(tags.map(|(_, unix_ms)| *unix_ms)));
    let repositories = repositories.into_iter().map(|(name, contents)| Repository {
        manifests: contents.manifests,
        tags: contents
            .tags
            .into_iter()
            .map(|(name, (digest, _))| TagEntry {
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
        tag_unix_ms: times
            .filter(|times| times.iter().any(|unix_ms| *unix_ms > 0))
            .unwrap_or_default(),
        tree: tree.clone(),
        locations: content
            .into_iter()
            .map(|(digest, (location, _))| (digest, location))
            .collect(),
    })
}

impl Reader<'_> {
    fn blobs(
        &self,
        store: &Store,
        manifest: &Manifest,
    ) -> std::result::Result<Vec<(Digest, Stored)>, Problem> {
        let mut located = Vec::new();
        for (blob, is_required) in manifest.carried_blobs() {
            match self.locate(store, &blob.digest) {
                Err(Problem::Missing(_)) if !is_required => {}
                Ok((_, 0)) if blob.size_bytes > 0 && matches!(store, Store::Layout(_)) => {
                    return Err(Problem::Empty(blob.digest));
                }
                Ok((_, size)) if size != blob.size_bytes => {
                    return Err(Problem::Damaged(blob.digest));
                }
                stored => located.push((blob.digest, stored?)),
            }
        }
        Ok(located)
    }

    fn locate(&self, store: &Store, digest: &Digest) -> std::result::Result<Stored, Problem> {
        if self.damaged.contains(digest) {
            return Err(Problem::Damaged(*digest));
        } else if let Some(error) = self.found.unreadable.get(digest) {
            return Err(Problem::Unreadable(*digest, error.clone()));
        }
        let location = match store {
            Store::Layout(prefix) => {
                let own = Location::File(format!("{prefix}{}", layout::blob_path(digest)).into());
                let shared = self
                    .found
                    .deduplicated
                    .get(digest)
                    .filter(|_| own.size(self.files.tree) == Some(0));
                Some(shared.cloned().unwrap_or(own))
            }
            Store::Distribution(prefix) => Some(Location::File(
                format!("{prefix}{}", distribution::blob_path(digest)).into(),
            )),
            Store::Known => self.found.known.get(digest).cloned(),
        };
        let size = location
            .as_ref()
            .and_then(|location| location.size(self.files.tree));
        if let (Some(Location::File(name)), None) = (&location, size)
            && let Some(obstacle) = self.files.tree.obstacle(name)
        {
            return Err(Problem::Unreadable(*digest, obstacle));
        }
        location.zip(size).ok_or(Problem::Missing(*digest))
    }

    fn manifest(
        &mut self,
        store: &Store,
        digest: Digest,
        hint: Option<&MediaType>,
    ) -> std::result::Result<Manifest, Problem> {
        let invalid = |error: &dyn ToString| Problem::Invalid(digest, error.to_string());
        let body = match self
            .locate(store, &digest)?
            .0
            .manifest(&mut self.files, &digest)
        {
            Err(ArchiveError::DigestMismatch(_)) => return Err(Problem::Damaged(digest)),
            read => read.map_err(|error| invalid(&error))?,
        };
        Manifest::parse_stored(hint, &body).map_err(|error| invalid(&error))
    }

    /// Adds the manifest of `root` and its child manifests to `contents`. Attachments such as signatures are not
    /// followed, because the archive lists them separately.
    fn visit(&mut self, root: &Root, contents: &mut Contents) -> std::result::Result<(), Problem> {
        let (mut walk, mut open) = (Walk::new([root.digest]), Vec::new());
        let mut hints =
            BTreeMap::from_iter(root.media_type.clone().map(|hint| (root.digest, hint)));
        while let Some(step) = walk.step() {
            match step {
                Step::Read(digest) if contents.visited.contains_key(&digest) => {}
                Step::Read(digest) if open.len() > DEPTH_MAX => {
                    return Err(Problem::Invalid(
                        digest,
                        format!("indexes are nested deeper than {DEPTH_MAX}"),
                    ));
                }
                Step::Read(digest) => {
                    match self.manifest(&root.store, digest, hints.get(&digest)) {
                        Ok(manifest) => {
                            hints.extend(
                                manifest
                                    .manifests()
                                    .map(|child| (child.digest, child.media_type.clone())),
                            );
                            let children = manifest.manifests().map(|child| child.digest).collect();
                            walk.follow(
                                digest,
                                Links {
                                    children,
                                    ..Links::default()
                                },
                            );
                            open.push(manifest);
                        }
                        Err(problem) => drop(contents.visited.insert(digest, Err(problem))),
                    }
                }
                Step::Store(digest) => {
                    let added = open
                        .pop()
                        .map(|manifest| self.add(root, contents, digest, &manifest));
                    contents
                        .visited
                        .extend(added.map(|outcome| (digest, outcome)));
                }
                Step::Tag(..) => {}
            }
        }
        contents.outcome(root.digest)
    }

    fn add(
        &mut self,
        root: &Root,
        contents: &mut Contents,
        digest: Digest,
        manifest: &Manifest,
    ) -> std::result::Result<(), Problem> {
        let mut content = self.blobs(&root.store, manifest)?;
        content.push((digest, self.locate(&root.store, &digest)?));
        for child in manifest.manifests() {
            match contents.outcome(child.digest) {
                Ok(()) => {}
                // Tolerate a missing platform, because `docker save` lists platforms whose layers it did not save. In a
                // registry's storage, however, a manifest that is present without its layers indicates corruption.
                Err(Problem::Missing(missing))
                    if missing == child.digest || !matches!(root.store, Store::Distribution(_)) => {
                }
                Err(problem) => return Err(problem),
            }
        }
        let completeness = manifest.completeness(|child| contents.outcome(*child).is_ok());
        match completeness {
            Completeness::Whole => {}
            Completeness::Sparse(absent) => self.warnings.push(format!(
                "{}@{digest} lacks {absent} of its {} manifests",
                root.repository,
                manifest.manifests().count()
            )),
            Completeness::Hollow(child) => return contents.outcome(child),
        }
        self.content.extend(content);
        contents.manifests.push(ManifestEntry {
            digest,
            media_type: manifest.media_type().clone(),
            repair: false,
            sparse: completeness != Completeness::Whole,
        });
        Ok(())
    }
}

impl Contents {
    fn outcome(&self, digest: Digest) -> std::result::Result<(), Problem> {
        self.visited
            .get(&digest)
            .cloned()
            .unwrap_or(Err(Problem::Missing(digest)))
    }
}
