//! Determines the kind and total size of an image, with a limit on the manifest bytes that one request may parse.

use std::collections::BTreeMap;

use metadata::query;
use metadata::view::MetadataView;
use oci::{Descriptor, Digest, Manifest, ManifestKind, MediaType, RepositoryName};
use proto::admin::ImageSummary;

use crate::Result;

/// The size of the largest manifest that is parsed. Larger manifests are listed without details.
const MANIFEST_MAX_BYTES: u64 = 512 << 10;
const BUDGET_BYTES: u64 = 32 << 20;
/// The fixed cost that each manifest lookup deducts from a request's byte budget, in addition to the manifest's size.
const READ_COST_BYTES: u64 = 2048;

pub(super) const HELM_CONFIG: &str = "application/vnd.cncf.helm.config.v1+json";
pub(super) const IMAGE_CONFIGS: [&str; 2] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
];

/// Reads the manifests of one repository for one request.
pub(super) struct Manifests<'v> {
    pub(super) view: &'v dyn MetadataView,
    pub(super) name: &'v RepositoryName,
    budget_bytes: u64,
}

/// The outcome of reading one manifest.
pub(super) enum Loaded {
    Parsed(Box<Manifest>, bytes::Bytes),
    Absent,
    TooLarge,
}

impl<'v> Manifests<'v> {
    pub(super) fn new(view: &'v dyn MetadataView, name: &'v RepositoryName) -> Self {
        Manifests {
            view,
            name,
            budget_bytes: BUDGET_BYTES,
        }
    }

    pub(super) fn load(&mut self, digest: &Digest) -> Result<Loaded> {
        if self.budget_bytes == 0 {
            return Ok(Loaded::TooLarge);
        }
        self.budget_bytes = self.budget_bytes.saturating_sub(READ_COST_BYTES);
        let record = match query::manifest(self.view, self.name, digest)? {
            None => return Ok(Loaded::Absent),
            Some(record) if record.size_bytes > MANIFEST_MAX_BYTES => return Ok(Loaded::TooLarge),
            Some(record) => record,
        };
        self.budget_bytes = self.budget_bytes.saturating_sub(record.size_bytes);
        let body = query::manifest_body(self.view, self.name, digest)?.unwrap_or_default();
        let parsed = Manifest::parse(Some(&record.media_type), &body);
        Ok(parsed.map_or(Loaded::TooLarge, |manifest| {
            Loaded::Parsed(Box::new(manifest), body)
        }))
    }

    /// Returns an image's kind, total size and platforms. Returns `None` if the manifest does not exist. Also returns
    /// `None` if the manifest or a child is invalid or too large, or if the request's byte budget runs out.
    pub(super) fn summary(&mut self, digest: &Digest) -> Result<Option<ImageSummary>> {
        let (mut summary, mut sizes) = (None, BTreeMap::new());
        let mut pending = vec![*digest];
        while let Some(next) = pending.pop() {
            let (manifest, body) = match self.load(&next)? {
                Loaded::Parsed(manifest, body) => (manifest, body),
                Loaded::Absent => continue,
                Loaded::TooLarge => return Ok(None),
            };
            sizes.insert(next, body.len() as u64);
            sizes.extend(manifest.blobs().map(|blob| (blob.digest, blob.size_bytes)));
            pending.extend(
                manifest
                    .manifests()
                    .map(|child| child.digest)
                    .filter(|child| !sizes.contains_key(child)),
            );
            summary.get_or_insert_with(|| ImageSummary {
                kind: kind(&manifest).to_owned(),
                size_bytes: 0,
                platforms: manifest.manifests().filter_map(platform).take(32).collect(),
            });
        }
        let size_bytes = sizes.into_values().fold(0, u64::saturating_add);
        Ok(summary.map(|summary| ImageSummary {
            size_bytes,
            ..summary
        }))
    }
}

/// Returns the kind, total size and platforms of one image.
pub(crate) fn summarize(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<ImageSummary>> {
    Manifests::new(view, name).summary(digest)
}

/// Returns true if the manifest is a container image, as opposed to an index, a chart or another artifact.
pub(crate) fn is_runnable(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<bool> {
    let loaded = Manifests::new(view, name).load(digest)?;
    Ok(matches!(loaded, Loaded::Parsed(manifest, _) if kind(&manifest) == "image"))
}

/// Returns the platform name of an index entry. Returns `None` for `unknown/unknown`, which BuildKit uses for
/// attestations.
pub(super) fn platform(child: &Descriptor) -> Option<String> {
    let platform = child
        .platform
        .as_ref()
        .filter(|platform| platform.os != "unknown")?;
    Some(platform_name(
        &platform.os,
        &platform.architecture,
        platform.variant.as_deref(),
    ))
}

pub(super) fn platform_name(os: &str, architecture: &str, variant: Option<&str>) -> String {
    let parts = [os, architecture, variant.unwrap_or_default()]
        .into_iter()
        .filter(|part| !part.is_empty());
    parts
        .collect::<Vec<_>>()
        .join("/")
        .chars()
        .take(64)
        .collect()
}

/// Returns the kind of a manifest, such as `image` or `sbom`. Tools declare the kind in different places, so this
/// checks the artifact type, the media types of the config and layers, and the predicate annotations.
pub(super) fn kind(manifest: &Manifest) -> &'static str {
    if manifest.kind() == ManifestKind::Index {
        return "index";
    }
    let layers = manifest.layers().iter();
    let types = manifest
        .artifact_type()
        .into_iter()
        .chain(layers.clone().map(|layer| &layer.media_type));
    let annotations = layers
        .flat_map(|layer| &layer.annotations)
        .chain(manifest.annotations());
    kind_of(
        manifest.config().map(|config| config.media_type.as_str()),
        types,
        annotations,
    )
}

pub(super) fn kind_of<'m>(
    config: Option<&str>,
    types: impl Iterator<Item = &'m MediaType>,
    annotations: impl Iterator<Item = (&'m String, &'m String)>,
) -> &'static str {
    let predicates = annotations
        .filter(|(key, _)| key.ends_with("predicateType") || key.ends_with("predicate-type"));
    let predicates: Vec<&str> = predicates.map(|(_, value)| value.as_str()).collect();
    let marks: Vec<&str> = types
        .map(MediaType::as_str)
        .chain(predicates.iter().copied())
        .collect();
    let has = |words: &[&str]| {
        marks
            .iter()
            .any(|mark| words.iter().any(|word| mark.contains(word)))
    };
    match config {
        Some(HELM_CONFIG) => "chart",
        _ if has(&["spdx", "cyclonedx", "syft"]) => "sbom",
        _ if has(&[
            "cosign.simplesigning",
            "cosign/sign/",
            "cosign.artifact.sig.",
            "notary.signature",
        ]) =>
        {
            "signature"
        }
        _ if has(&["in-toto", "dsse.envelope"]) || !predicates.is_empty() => "attestation",

        _ if has(&["sigstore.bundle"]) => "signature",
        Some(config) if IMAGE_CONFIGS.contains(&config) => "image",
        _ => "artifact",
    }
}

/// Returns `report` if the media type is that of a scanner's report, and `kind` otherwise. For compatibility, the API's
/// `kind` field calls such a report an `artifact`.
pub(super) fn detailed_kind(kind: &'static str, media_type: &str) -> &'static str {
    if ["trivy.report", "sarif"]
        .iter()
        .any(|mark| media_type.contains(mark))
    {
        "report"
    } else {
        kind
    }
}
