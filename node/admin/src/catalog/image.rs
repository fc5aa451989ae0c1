//! Describes a single image, index, chart or other artifact in detail.

use std::collections::BTreeMap;

use access::Role;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use metadata::query::{self, browse};
use metadata::view::MetadataView;
use oci::{Descriptor, Digest, Manifest, Reference, RepositoryName, Tag};
use proto::admin::ImageSummary;
use registry::Caller;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use super::Catalog;
use super::config::{self, Chart, ImageConfig};
use super::summary::{self, HELM_CONFIG, IMAGE_CONFIGS, Loaded, Manifests};
use crate::{AdminError, Principal, Result, deadline};

pub(super) const CONFIG_MAX_BYTES: u64 = 256 << 10;
/// The maximum length of an image's lists of tags, platforms and attachments.
const LISTED_MAX: usize = 100;
const FILES_MAX: usize = 8;
const LAYERS_MAX: usize = 1000;

/// The details of a manifest. If the manifest is larger than 512 KiB, only its digest, media type, tags and subject are
/// filled in.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Image {
    /// The digest of the manifest.
    pub digest: String,
    /// The media type of the manifest.
    pub media_type: String,
    /// The artifact type. Empty for an ordinary image or index.
    pub artifact_type: String,
    /// The image's kind and total size.
    pub summary: Option<ImageSummary>,
    /// The first 100 tags that point to the manifest.
    pub tags: Vec<String>,
    /// The first 100 tags of the indexes that list this manifest as one of their platforms.
    pub index_tags: Vec<String>,
    /// The source commit, from the annotation or label `org.opencontainers.image.revision`. An index without that
    /// annotation gets the commit of its first platform. Empty if the image names none.
    pub source_commit: String,
    /// The source repository, from the annotation or label `org.opencontainers.image.source`.
    pub source_url: String,
    /// For an index without source annotations, the platform from whose labels `source_commit` and `source_url` were
    /// taken. The labels of other platforms may differ.
    pub source_platform: String,
    /// The digest in the manifest's `subject` field, if it has one.
    pub subject: Option<String>,
    /// The annotations of the manifest.
    pub annotations: BTreeMap<String, String>,
    /// For an index, the first 100 platform manifests that it lists.
    pub platforms: Vec<Platform>,
    /// The first 1000 layers of the manifest.
    pub layers: Vec<Layer>,
    /// The config of a container image. Absent if the config blob is larger than 256 KiB or is currently unreadable.
    pub config: Option<ImageConfig>,
    /// The metadata of a Helm chart. Absent if the config blob is larger than 256 KiB or is currently unreadable.
    pub chart: Option<Chart>,
    /// The first 100 signatures, SBOMs and other referrers. They are not verified.
    pub attachments: Vec<Attachment>,
    /// The manifest's text as it was pushed. It is not serialized, because API clients can fetch it from `/v2/`.
    #[serde(skip)]
    pub manifest: String,
}

/// A platform manifest that an index lists.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Platform {
    /// The platform, such as `linux/amd64`. Empty if the index does not specify it.
    pub name: String,
    /// The digest of the platform's manifest.
    pub digest: String,
    /// The total size of the platform's image. Absent if its manifest is not in the repository, or if parsing the
    /// manifest would exceed the size limits for one request.
    pub size_bytes: Option<u64>,
}

/// A layer of an image, or a file of an artifact.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Layer {
    /// The digest of the blob.
    pub digest: String,
    /// The media type of the blob.
    pub media_type: String,
    /// The size of the blob as it is stored, without decompressing it.
    pub size_bytes: u64,
    /// The build command that created the layer, or the name of an artifact's file.
    pub description: String,
}

/// A manifest that is attached to an image, such as a signature or an SBOM.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Attachment {
    /// The digest of the attached manifest.
    pub digest: String,
    /// The kind of attachment: `signature`, `sbom`, `attestation` or `artifact`.
    pub kind: &'static str,
    /// The attachment's artifact type or, if it has none, the media type of its first layer.
    pub media_type: String,
    /// The total size of the attachment's blobs.
    pub size_bytes: u64,
    /// The first eight layers of the attachment.
    pub files: Vec<Layer>,
}

impl Attachment {
    /// Returns `report` if the attachment is a scanner's report, and its `kind` otherwise.
    pub fn detailed_kind(&self) -> &'static str {
        summary::detailed_kind(self.kind, &self.media_type)
    }
}

impl Catalog {
    /// Returns the details of an image. `reference` is a tag or a digest.
    #[crate::boxed]
    pub async fn image(&self, principal: &Principal, name: &str, reference: &str) -> Result<Image> {
        let mut image = self.one_manifest(principal, name, reference).await?;
        let first = image.platforms.iter().find(|one| one.size_bytes.is_some());
        if let Some(first) = first.filter(|_| image.source_commit.is_empty())
            && let Ok(platform) = self.one_manifest(principal, name, &first.digest).await
        {
            image.source_platform = first.name.clone();
            (image.source_commit, image.source_url) = (platform.source_commit, platform.source_url);
        }
        Ok(image)
    }

    pub(super) async fn one_manifest(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<Image> {
        let (name, reference) = (RepositoryName::parse(name)?, Reference::parse(reference)?);
        principal.require(&name, Role::Pull)?;
        let repository = name.clone();
        let (mut image, config) = self
            .read(principal, move |view| {
                describe(view, &repository, &reference)
            })
            .await?;
        let is_readable = |config: &Descriptor| {
            let media_type = config.media_type.as_str();
            (media_type == HELM_CONFIG || IMAGE_CONFIGS.contains(&media_type))
                && config.size_bytes <= CONFIG_MAX_BYTES
        };
        // Errors are ignored, so that the other details are still shown when the nodes that store the config blob are
        // down.
        if let Some(config) = config.filter(is_readable)
            && let Some(bytes) = self.small_blob(&name, &config).await
            && let Ok(json) = input::Limits::SMALL.json::<Value>(&bytes)
        {
            if config.media_type.as_str() == HELM_CONFIG {
                image.chart = Some(Chart::of(&json));
            } else {
                image
                    .layers
                    .iter_mut()
                    .zip(config::steps(&json))
                    .for_each(|(layer, step)| layer.description = step);
                image.config = Some(ImageConfig::of(&json));
            }
        }
        let labels = image.config.as_ref().map(|config| &config.labels);
        [image.source_commit, image.source_url] = ["revision", "source"].map(|name| {
            let key = format!("org.opencontainers.image.{name}");
            let value = image
                .annotations
                .get(&key)
                .or(labels.and_then(|labels| labels.get(&key)));
            value
                .map(|value| format!("{value:.300}"))
                .unwrap_or_default()
        });
        Ok(image)
    }

    /// Returns the length of a blob and a stream of its bytes. Requires the same permission as a pull through `/v2/`.
    #[crate::boxed]
    pub async fn file(
        &self,
        principal: &Principal,
        name: &str,
        digest: &str,
    ) -> Result<(u64, BoxStream<'static, Result<Bytes>>)> {
        let (name, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
        principal.require(&name, Role::Pull)?;
        self.admin.look(|view| {
            query::linked_blob(view, &name, &digest)?
                .ok_or_else(|| AdminError::NotFound(format!("the blob {digest} of {name}")))
        })?;
        let blob = self
            .registry
            .open_blob(&Caller::until(deadline()), &name, &digest)
            .await?
            .value;
        let size_bytes = blob.info.size_bytes;
        let bytes: BoxStream<'static, _> = Box::pin(blob.stream(0, size_bytes).err_into());
        Ok((size_bytes, bytes))
    }

    /// Reads a whole blob, whose size the caller must have checked. Returns `None` if the blob cannot be read in time.
    pub(super) async fn small_blob(
        &self,
        name: &RepositoryName,
        blob: &Descriptor,
    ) -> Option<Vec<u8>> {
        let read = async {
            let opened = self
                .registry
                .open_blob(&Caller::until(deadline()), name, &blob.digest)
                .await;
            let pieces = opened
                .ok()?
                .value
                .stream(0, blob.size_bytes)
                .map_ok(Vec::from);
            pieces.try_concat().await.ok()
        };
        tokio::time::timeout(crate::TIMEOUT, read).await.ok()?
    }
}

/// Describes an image from the metadata alone. Also returns the descriptor of its config blob, for the caller to read.
fn describe(
    view: &dyn MetadataView,
    name: &RepositoryName,
    reference: &Reference,
) -> Result<(Image, Option<Descriptor>)> {
    let unknown = || AdminError::NotFound(format!("the image {reference} of {name}"));
    let digest = match reference {
        Reference::Digest(digest) => *digest,
        Reference::Tag(tag) => query::tag(view, name, tag)?.ok_or_else(unknown)?.digest,
    };
    let record = query::manifest(view, name, &digest)?.ok_or_else(unknown)?;
    let mut manifests = Manifests::new(view, name);
    let mut image = Image {
        digest: digest.to_string(),
        media_type: record.media_type.as_str().to_owned(),
        tags: browse::tags_of(view, name, &digest, LISTED_MAX)?
            .iter()
            .map(Tag::to_string)
            .collect(),
        subject: record.subject.map(|subject| subject.to_string()),
        ..Image::default()
    };
    for index in query::referencing(view, name, &digest, LISTED_MAX)? {
        let tags = browse::tags_of(view, name, &index, LISTED_MAX - image.index_tags.len())?;
        image.index_tags.extend(tags.iter().map(Tag::to_string));
    }
    let Loaded::Parsed(manifest, body) = manifests.load(&digest)? else {
        return Ok((image, None));
    };
    image.summary = manifests.summary(&digest)?;
    let artifact_type = manifest
        .artifact_type()
        .map(|media_type| media_type.as_str());
    image.artifact_type = artifact_type
        .filter(|text| !IMAGE_CONFIGS.contains(text))
        .unwrap_or_default()
        .to_owned();
    image.annotations = manifest.annotations().clone();
    image.manifest = String::from_utf8_lossy(&body).into_owned();
    image.layers = manifest
        .layers()
        .iter()
        .take(LAYERS_MAX)
        .map(layer)
        .collect();
    for child in manifest
        .manifests()
        .filter(|child| !is_attestation(child))
        .take(LISTED_MAX)
    {
        image.platforms.push(Platform {
            name: summary::platform(child).unwrap_or_default(),
            digest: child.digest.to_string(),
            size_bytes: manifests
                .summary(&child.digest)?
                .map(|summary| summary.size_bytes),
        });
    }
    image.attachments = attachments(&mut manifests, &digest, &manifest)?;
    Ok((image, manifest.config().cloned()))
}

fn layer(blob: &Descriptor) -> Layer {
    Layer {
        digest: blob.digest.to_string(),
        media_type: blob.media_type.as_str().to_owned(),
        size_bytes: blob.size_bytes,
        description: blob
            .annotations
            .get("org.opencontainers.image.title")
            .cloned()
            .unwrap_or_default(),
    }
}

fn is_attestation(child: &Descriptor) -> bool {
    child
        .annotations
        .get("vnd.docker.reference.type")
        .is_some_and(|kind| kind == "attestation-manifest")
}

/// Lists the attachments of a manifest: its referrers, the manifests under cosign's tags, and the attestations that
/// BuildKit puts inside an index.
fn attachments(
    manifests: &mut Manifests<'_>,
    digest: &Digest,
    manifest: &Manifest,
) -> Result<Vec<Attachment>> {
    let (view, name) = (manifests.view, manifests.name);
    let mut digests = query::referrer_digests(view, name, digest, LISTED_MAX)?;
    for suffix in Tag::COSIGN_SUFFIXES {
        digests.extend(
            query::tag(view, name, &Tag::attached(digest, suffix))?.map(|record| record.digest),
        );
    }
    digests.extend(
        manifest
            .manifests()
            .filter(|child| is_attestation(child))
            .map(|child| child.digest),
    );
    let mut found: Vec<Attachment> = Vec::new();
    for digest in digests.into_iter().take(LISTED_MAX) {
        if let Loaded::Parsed(attached, _) = manifests.load(&digest)?
            && found.iter().all(|known| known.digest != digest.to_string())
        {
            let artifact_type = attached
                .artifact_type()
                .filter(|media_type| !IMAGE_CONFIGS.contains(&media_type.as_str()));
            let media_type =
                artifact_type.or(attached.layers().first().map(|layer| &layer.media_type));
            found.push(Attachment {
                digest: digest.to_string(),
                kind: summary::kind(&attached),
                files: attached
                    .layers()
                    .iter()
                    .take(FILES_MAX)
                    .map(layer)
                    .collect(),
                media_type: media_type
                    .unwrap_or(attached.media_type())
                    .as_str()
                    .to_owned(),
                size_bytes: attached
                    .blobs()
                    .map(|blob| blob.size_bytes)
                    .fold(0, u64::saturating_add),
            });
        }
    }
    Ok(found)
}
