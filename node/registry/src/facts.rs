//! What a pushed manifest says, read once so that the log need not (law 3 of the state machine: apply never parses
//! what users sent).

use std::collections::{BTreeMap, BTreeSet};

use metadata::command::{ManifestFacts, ManifestReference};
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{
    Algorithm, Descriptor, Digest, Manifest, ManifestKind, MediaType, ParseError, RepositoryName,
};

use crate::error::{RegistryError, unreadable};
use crate::{Caller, Registry, Result};

/// The maximum number of a pushed manifest's own annotations. Every list of referrers repeats them.
const ANNOTATIONS_MAX: usize = 1024;
/// The maximum number of annotations, URLs and OS features in all descriptors of a pushed manifest. A build cache has
/// about three for each layer.
const DESCRIPTOR_ITEMS_MAX: usize = 65_536;

/// A manifest ready to be proposed.
#[derive(Debug)]
pub(crate) struct Parsed {
    pub(crate) digest: Digest,
    pub(crate) media_type: MediaType,
    pub(crate) facts: ManifestFacts,
    /// Layers that clients may fetch from elsewhere, so that they need not be here.
    pub(crate) foreign: BTreeSet<Digest>,
    annotations: usize,
    descriptor_items: usize,
}

impl Parsed {
    /// Refuses a manifest that would take many times its size in memory whenever it is read. Only pushes are checked,
    /// so that whatever is stored can still be copied and imported.
    pub(crate) fn check_limits(&self) -> Result<()> {
        let Parsed {
            annotations,
            descriptor_items,
            ..
        } = self;
        let reason = if *annotations > ANNOTATIONS_MAX {
            format!("it has {annotations} annotations, and the limit is {ANNOTATIONS_MAX}")
        } else if *descriptor_items > DESCRIPTOR_ITEMS_MAX {
            format!(
                "its descriptors have {descriptor_items} annotations, URLs and OS features, and the \
                 limit is {DESCRIPTOR_ITEMS_MAX}"
            )
        } else {
            return Ok(());
        };
        Err(RegistryError::ManifestInvalid(ParseError::Manifest {
            reason,
        }))
    }
}

fn items_of(descriptor: &Descriptor) -> usize {
    let features = descriptor.platform.iter().map(|one| one.os_features.len());
    descriptor.annotations.len() + descriptor.urls.len() + features.sum::<usize>()
}

impl Registry {
    /// Adds the foreign layers that were pushed all the same to what the manifest needs. Some clients reach nothing but this
    /// registry, and what no manifest needs is collected.
    pub(crate) async fn need_foreign_layers(
        &self,
        caller: &Caller,
        repository: &RepositoryName,
        parsed: &mut Parsed,
    ) -> Result<()> {
        let foreign = std::mem::take(&mut parsed.foreign);
        if foreign.is_empty() {
            return Ok(());
        }
        // They may have come through another node a moment ago.
        self.barrier(caller.deadline).await?;
        let (log, repository) = (self.log.clone(), repository.clone());
        let look =
            move || metadata::log::read(&*log, |view| linked_of(view, &repository, &foreign));
        let linked = runtime::blocking(look).await;
        let linked = linked.map_err(|error| RegistryError::Internal(error.to_string()))?;
        parsed.facts.blobs.extend(linked.map_err(unreadable)?);
        Ok(())
    }
}

/// Those of the blobs that the repository has.
fn linked_of(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    blobs: &BTreeSet<Digest>,
) -> std::result::Result<Vec<ManifestReference>, ViewError> {
    let mut linked = Vec::new();
    for digest in blobs {
        let blob = query::linked_blob(view, repository, digest)?;
        linked.extend(blob.map(|blob| ManifestReference {
            digest: *digest,
            size_bytes: blob.size_bytes,
        }));
    }
    Ok(linked)
}

/// Reads a body pushed under `expected`, or under a tag, which means the canonical algorithm.
pub(crate) fn parse(
    expected: Option<Digest>,
    content_type: Option<&MediaType>,
    body: &[u8],
) -> Result<Parsed> {
    let algorithm = expected.map_or(Algorithm::Sha256, |digest| digest.algorithm());
    let digest = Digest::of(algorithm, body);
    if expected.is_some_and(|expected| expected != digest) {
        return Err(RegistryError::DigestInvalid);
    }
    let manifest = Manifest::parse(content_type, body).map_err(RegistryError::ManifestInvalid)?;
    let facts = facts_of(&manifest)?;
    Ok(Parsed {
        digest,
        media_type: manifest.media_type().clone(),
        foreign: foreign_of(&manifest, &facts),
        annotations: manifest.annotations().len(),
        descriptor_items: manifest.descriptors().map(items_of).sum(),
        facts,
    })
}

/// Without those that it names as ordinary layers, too.
fn foreign_of(manifest: &Manifest, facts: &ManifestFacts) -> BTreeSet<Digest> {
    let layers = manifest.layers().iter();
    let foreign = layers.filter(|layer| layer.media_type.is_nondistributable());
    let mut foreign: BTreeSet<Digest> = foreign.map(|layer| layer.digest).collect();
    for needed in &facts.blobs {
        foreign.remove(&needed.digest);
    }
    foreign
}

fn facts_of(manifest: &Manifest) -> Result<ManifestFacts> {
    let subject = manifest.subject().map(|subject| subject.digest);
    // Only manifests with a subject are ever listed with what follows it.
    let (artifact_type, annotations) = match subject {
        Some(_) => (
            manifest.artifact_type().cloned(),
            manifest.annotations().clone(),
        ),
        None => (None, BTreeMap::new()),
    };
    Ok(ManifestFacts {
        is_index: manifest.kind() == ManifestKind::Index,
        blobs: distinct(manifest.blobs())?,
        manifests: distinct(manifest.manifests())?,
        subject,
        artifact_type,
        annotations,
    })
}

/// Each digest once, in the order of the manifest. Images may repeat a layer, but not with two lengths.
fn distinct<'a>(
    descriptors: impl Iterator<Item = &'a Descriptor>,
) -> Result<Vec<ManifestReference>> {
    let mut sizes = BTreeMap::new();
    let mut references = Vec::new();
    for descriptor in descriptors {
        match sizes.insert(descriptor.digest, descriptor.size_bytes) {
            None => references.push(ManifestReference::from(descriptor)),
            Some(size_bytes) if size_bytes == descriptor.size_bytes => {}
            Some(_) => {
                let reason = format!("{} is referenced with two sizes", descriptor.digest);
                return Err(RegistryError::ManifestInvalid(ParseError::Manifest {
                    reason,
                }));
            }
        }
    }
    Ok(references)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use oci::media_type;

    fn manifest(layers: &[(&Digest, u64)], extra: &str) -> String {
        let layers: Vec<String> = layers
            .iter()
            .map(|(digest, size)| {
                format!(r#"{{"mediaType":"a/b","digest":"{digest}","size":{size}}}"#)
            })
            .collect();
        let config = Digest::of(Algorithm::Sha256, b"{}");
        format!(
            r#"{{"schemaVersion":2,"mediaType":"{}","config":{{"mediaType":"c/d","digest":"{config}","size":2}},"layers":[{}]{extra}}}"#,
            media_type::OCI_MANIFEST,
            layers.join(",")
        )
    }

    #[test]
    fn a_repeated_layer_is_referenced_once_in_order() {
        let (first, second) = (
            Digest::of(Algorithm::Sha256, b"1"),
            Digest::of(Algorithm::Sha256, b"2"),
        );
        let body = manifest(&[(&second, 1), (&first, 1), (&second, 1)], "");
        let parsed = parse(None, None, body.as_bytes()).unwrap();
        let digests: Vec<Digest> = parsed.facts.blobs.iter().map(|blob| blob.digest).collect();
        assert_eq!(
            digests,
            [Digest::of(Algorithm::Sha256, b"{}"), second, first]
        );
        assert_eq!(
            parsed.digest,
            Digest::of(Algorithm::Sha256, body.as_bytes())
        );
    }

    #[test]
    fn one_digest_with_two_sizes_is_refused() {
        let digest = Digest::of(Algorithm::Sha256, b"1");
        let body = manifest(&[(&digest, 1), (&digest, 2)], "");
        let error = parse(None, None, body.as_bytes()).err().unwrap();
        assert_matches!(error, RegistryError::ManifestInvalid(_));
        assert_eq!(error.to_string().matches("is invalid").count(), 1);
    }

    #[test]
    fn what_referrers_lists_show_is_carried_only_with_a_subject() {
        let extra = r#","artifactType":"x/y","annotations":{"a":"b"}"#;
        let plain = parse(None, None, manifest(&[], extra).as_bytes())
            .unwrap()
            .facts;
        assert_eq!((plain.artifact_type, plain.annotations.len()), (None, 0));
        let subject = Digest::of(Algorithm::Sha256, b"subject");
        let extra =
            format!(r#"{extra},"subject":{{"mediaType":"e/f","digest":"{subject}","size":7}}"#);
        let referrer = parse(None, None, manifest(&[], &extra).as_bytes())
            .unwrap()
            .facts;
        assert_eq!(referrer.subject, Some(subject));
        assert_eq!(referrer.artifact_type.unwrap().as_str(), "x/y");
        assert_eq!(referrer.annotations["a"], "b");
    }

    #[test]
    fn the_algorithm_of_the_reference_decides() {
        let body = manifest(&[], "");
        let digest = Digest::of(Algorithm::Sha512, body.as_bytes());
        assert_eq!(
            parse(Some(digest), None, body.as_bytes()).unwrap().digest,
            digest
        );
        let other = Digest::of(Algorithm::Sha512, b"other");
        assert_matches!(
            parse(Some(other), None, body.as_bytes()),
            Err(RegistryError::DigestInvalid)
        );
    }
}
