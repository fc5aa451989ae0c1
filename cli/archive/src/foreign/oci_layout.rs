//! Reads OCI image layouts. `docker save` writes this format since Docker 25, and zot stores each repository in it.

use std::collections::{BTreeMap, BTreeSet};

use airgap::Inventory;
use oci::{Digest, MediaType, RepositoryName, Tag};
use serde::Deserialize;

use super::{Found, Root, Store, names, parse};
use crate::Result;
use crate::layout::{INDEX, REF_NAME};
use crate::tree::Tree;

const CONTAINERD_NAME: &str = "io.containerd.image.name";
/// The prefixes of the annotation `kind`, as cosign and Hauler write it.
const KINDS: [&str; 2] = ["dev.cosignproject.cosign/", "dev.hauler/"];

/// How the images of a layout get their repository.
#[derive(Clone, Copy)]
pub(super) enum Naming<'a> {
    /// Every image goes to this repository.
    Forced(&'a RepositoryName),
    /// An image keeps the name that the layout gives it. This repository is for a layout that names none.
    Default(Option<&'a RepositoryName>),
}

#[derive(Deserialize)]
struct Index {
    manifests: Option<Vec<Entry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    media_type: Option<String>,
    digest: Digest,
    annotations: Option<BTreeMap<String, String>>,
}

/// The digests of the entries that cosign or Hauler has marked as images, by their names.
type Images = BTreeMap<Option<String>, Digest>;

impl Entry {
    fn reference(&self) -> Option<&String> {
        let annotations = self.annotations.as_ref()?;
        annotations
            .get(CONTAINERD_NAME)
            .or(annotations.get(REF_NAME))
    }

    fn cosign_kind(&self) -> Option<&str> {
        let kind = self.annotations.as_ref()?.get("kind")?;
        KINDS.iter().find_map(|prefix| kind.strip_prefix(prefix))
    }

    /// Returns the entry's tag. Hauler gives a signature or referrer the name of its image, so that name is not its tag.
    fn tag(&self, named: Option<Tag>, images: &Images) -> Option<Tag> {
        let image = images
            .get(&self.reference().cloned())
            .or(images.values().next().filter(|_| images.len() == 1));
        let attached = self.cosign_tag(image.copied());
        match named {
            Some(tag) if tag.attachment().is_some() => Some(tag),
            _ if self
                .cosign_kind()
                .is_some_and(|kind| !kind.starts_with("image")) =>
            {
                attached
            }
            named => named,
        }
    }

    /// Returns the tag that `cosign load` would give to this signature, attestation or SBOM of `image`. `cosign save`
    /// stores no tags for them, only a `kind` annotation.
    fn cosign_tag(&self, image: Option<Digest>) -> Option<Tag> {
        let suffix = match self.cosign_kind()? {
            "sigs" => "sig",
            "atts" => "att",
            "sboms" => "sbom",
            _ => return None,
        };
        Some(Tag::attached(&image?, suffix))
    }

    /// Returns the repository and tag from the entry's name annotation. The annotation may be absent, or hold only a
    /// tag.
    fn name(&self) -> std::result::Result<(Option<RepositoryName>, Option<Tag>), oci::ParseError> {
        match self.reference() {
            Some(text) if text.contains([':', '/']) => {
                names::parse(text).map(|(repository, tag)| (Some(repository), tag))
            }
            Some(text) => Ok((None, Some(Tag::parse(text)?))),
            None => Ok((None, None)),
        }
    }
}

pub(super) fn read(tree: &Tree, prefix: &str, naming: Naming<'_>, found: &mut Found) -> Result<()> {
    let path = format!("{prefix}{INDEX}");
    let json = tree.files().read(&path, Inventory::MAX_BYTES)?;
    let index: Index = parse(&path, input::lossy_text(&json).as_bytes())?;
    let entries = index.manifests.unwrap_or_default();
    // Entries without a name are referrers of the named entries. If the layout names only one repository, they are
    // imported into that repository.
    let named: BTreeSet<_> = entries
        .iter()
        .filter_map(|entry| entry.name().ok()?.0)
        .collect();
    let (repository, default) = match naming {
        Naming::Forced(repository) => (Some(repository), None),
        Naming::Default(default) => (None, default),
    };
    let only = named.first().filter(|_| named.len() == 1).or(default);
    let store = Store::Layout(prefix.into());
    let images = entries
        .iter()
        .filter(|entry| matches!(entry.cosign_kind(), Some("image" | "imageIndex")));
    let images = Images::from_iter(images.map(|entry| (entry.reference().cloned(), entry.digest)));
    for entry in entries {
        let label = entry
            .reference()
            .cloned()
            .unwrap_or_else(|| entry.digest.to_string());
        match entry.name().map(|(named, tag)| {
            (
                repository.cloned().or(named).or(only.cloned()),
                entry.tag(tag, &images),
            )
        }) {
            Ok((Some(repository), tag)) => found.roots.push(Root {
                repository,
                tag,
                digest: entry.digest,
                media_type: entry
                    .media_type
                    .and_then(|text| MediaType::parse(&text).ok()),
                store: store.clone(),
                unix_ms: 0,
            }),
            Ok((None, _)) => found.skip(
                label,
                "the archive names no repository; give one with --repository",
            ),
            Err(error) => found.skip(label, error),
        }
    }
    Ok(())
}
