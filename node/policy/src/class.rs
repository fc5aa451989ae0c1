//! Classifies a manifest by its content, to decide which rules apply to it. The client that pushes a manifest chooses
//! its media types, so media types alone never exempt a manifest from a rule.

mod sniff;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use oci::{Digest, Manifest, ManifestKind, RepositoryName, media_type};
use registry::content::{ContentError, Result, Source};
use tokio::sync::Semaphore;

use self::sniff::Config;

/// The maximum number of bytes that are read from a config blob. Containerd does not accept larger configs.
const CONFIG_MAX_BYTES: usize = 4 << 20;
const SMALL_CONFIG_BYTES: u64 = 64 << 10;
const ATTACHED_LAYERS_MAX: usize = 1000;
static LARGE_CONFIGS: Semaphore = Semaphore::const_new(4);

/// The config media types of images that a runtime may run. Docker also runs images whose config has a generic or empty
/// media type.
const RUNNABLE_CONFIGS: [&str; 5] = [
    media_type::OCI_CONFIG,
    "application/octet-stream",
    "application/json",
    "text/html",
    "",
];
/// The media type prefixes of the layers that cosign and BuildKit attach to an image without setting `subject`.
const STATEMENTS: [&str; 7] = [
    "application/vnd.dev.cosign.",
    "application/vnd.dsse.",
    "application/vnd.in-toto",
    "application/vnd.cyclonedx",
    "application/vnd.syft",
    "application/spdx",
    "text/spdx",
];

/// The class of a manifest, which determines the rules that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A manifest that a container runtime might run. All rules apply.
    Image,
    /// An index. Signature rules apply to the index, and scan rules apply to the images that it lists.
    Index,
    /// An artifact that cannot be run, such as a Helm chart. Only signature rules apply.
    Artifact,
    /// A signature, attestation or report, with no layer that can be unpacked. No rule applies.
    Attachment,
}

impl Class {
    pub(crate) async fn of(
        source: &dyn Source,
        name: &RepositoryName,
        manifest: Manifest,
    ) -> Result<Class> {
        let Some(config) = manifest
            .config()
            .filter(|_| manifest.kind() == ManifestKind::Image)
        else {
            return Ok(Class::Index);
        };
        let (is_typed_as_image, attached) =
            (is_typed_as_image(&manifest), attached_layers(&manifest));
        if is_typed_as_image && attached.is_none() {
            return Ok(Class::Image);
        }
        let (digest, is_large) = (config.digest, config.size_bytes > SMALL_CONFIG_BYTES);
        drop(manifest);
        let config = {
            let _turn = if is_large {
                LARGE_CONFIGS.acquire().await.ok()
            } else {
                None
            };
            Config::of(&content(source, name, &digest, CONFIG_MAX_BYTES).await?)
        };
        let is_image = is_typed_as_image || config != Config::Other;
        let unattached = if is_image {
            Class::Image
        } else {
            Class::Artifact
        };
        let Some(layers) = attached else {
            return Ok(unattached);
        };
        // A runtime finds the layers that it has already unpacked by the diff IDs in the config, and ignores the
        // manifest's list of layers. If the config lists a layer that the manifest lacks, a runtime could
        // therefore start an image that the rules block.
        let names_only_its_layers = match config {
            Config::Other => true,
            Config::Image(diff_ids) => diff_ids.is_some_and(|diff_ids| {
                let layers = BTreeSet::from_iter(&layers);
                !diff_ids.is_empty() && diff_ids.iter().all(|id| layers.contains(id))
            }),
        };
        if is_image && (layers.is_empty() || !names_only_its_layers) {
            return Ok(Class::Image);
        }
        for layer in &layers {
            let start = content(source, name, layer, sniff::PREFIX_BYTES).await?;
            if sniff::is_unpackable(&start) || (is_image && !sniff::is_text(&start)) {
                return Ok(unattached);
            }
        }
        Ok(Class::Attachment)
    }
}

/// Returns true if the media types would let a runtime run the manifest. This includes every Docker manifest, because
/// Podman does not check the config's media type in those.
fn is_typed_as_image(manifest: &Manifest) -> bool {
    let config = manifest
        .config()
        .map_or("", |config| config.media_type.as_str());
    let config = config
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_lowercase();
    manifest.media_type().as_str() == media_type::DOCKER_MANIFEST
        || RUNNABLE_CONFIGS.contains(&config.as_str())
        || config.starts_with("application/vnd.docker.")
}

/// Returns true if the media types are those of a machine-learning model. The result only affects the text of a
/// refusal.
///
/// A model is not exempt from any rule, because the first bytes of a layer cannot prove that the layer is harmless. A
/// runtime that pulls lazily reads the layer's file index from the end of the layer.
pub(crate) fn claims_to_be_model(manifest: &Manifest) -> bool {
    let mut types = manifest.blobs().map(|blob| blob.media_type.as_str());
    types.any(|name| name.contains(".model") || name.starts_with("application/vnd.docker.ai."))
}

/// Returns the layer digests of a manifest that declares itself an attachment, such as a signature. Returns `None` if
/// the manifest makes no such claim, or if its layers cannot be inspected.
fn attached_layers(manifest: &Manifest) -> Option<Vec<Digest>> {
    let layers = manifest.layers();
    let types = || layers.iter().map(|layer| layer.media_type.as_str());
    let is_statement = |name: &str| STATEMENTS.iter().any(|prefix| name.starts_with(prefix));
    let claims = manifest.subject().is_some() || (!layers.is_empty() && types().all(is_statement));
    // These layers cannot be shown to be harmless: WebAssembly can run from plain text, and a foreign layer is not
    // stored here.
    let is_opaque = types().any(|name| name.contains("wasm"))
        || layers
            .iter()
            .any(|layer| layer.media_type.is_nondistributable());
    (claims && !is_opaque && layers.len() <= ATTACHED_LAYERS_MAX)
        .then(|| layers.iter().map(|layer| layer.digest).collect())
}

/// Reads the first `limit` bytes of a blob. A missing blob is reported as `Unavailable`, because callers would take
/// `NotFound` to mean that the manifest does not exist.
async fn content(
    source: &dyn Source,
    name: &RepositoryName,
    digest: &Digest,
    limit: usize,
) -> Result<Bytes> {
    prefix(source, name, digest, limit)
        .await
        .map_err(|error| match error {
            ContentError::NotFound(_) => ContentError::Unavailable(format!(
                "cannot read the blob {digest}, which is needed to check the scan and signature \
                 rules"
            )),
            error => error,
        })
}

/// Reads the first `limit` bytes of a blob.
pub(crate) async fn prefix(
    source: &dyn Source,
    name: &RepositoryName,
    digest: &Digest,
    limit: usize,
) -> Result<Bytes> {
    let (mut chunks, mut bytes) = (source.blob(name, digest).await?, BytesMut::new());
    while bytes.len() < limit
        && let Some(chunk) = chunks.try_next().await?
    {
        bytes.extend_from_slice(&chunk[..chunk.len().min(limit - bytes.len())]);
    }
    Ok(bytes.freeze())
}
