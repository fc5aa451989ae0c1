//! The content that clients push.

use ::tests::rng::Rng;
use bytes::Bytes;
use oci::{Algorithm, Digest};
use serde_json::{Value, json};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// Above the size that nodes send in one message, and that they relay and redirect.
const LARGE_BYTES: usize = 270 << 10;

/// A blob or a manifest.
#[derive(Clone, Debug)]
pub struct Content {
    /// Of `bytes`.
    pub digest: Digest,
    /// All of it.
    pub bytes: Bytes,
    pub(crate) media_type: &'static str,
}

impl Content {
    fn new(media_type: &'static str, bytes: Vec<u8>) -> Content {
        Content {
            digest: Digest::of(Algorithm::Sha256, &bytes),
            bytes: bytes.into(),
            media_type,
        }
    }

    /// A layer of random bytes.
    pub fn layer(rng: &mut Rng, is_large: bool) -> Content {
        let size_bytes = 100 + rng.index(4000) + if is_large { LARGE_BYTES } else { 0 };
        Content::new(LAYER, rng.bytes(size_bytes))
    }

    fn json(media_type: &'static str, value: &Value) -> Content {
        Content::new(media_type, value.to_string().into_bytes())
    }

    fn descriptor(&self) -> Value {
        json!({ "mediaType": self.media_type, "digest": self.digest.to_string(), "size": self.bytes.len() })
    }
}

/// A tagged manifest or index, with all that it needs.
#[derive(Clone, Debug)]
pub struct Image {
    /// Such as `team/app`.
    pub repository: String,
    /// No other image has it.
    pub tag: String,
    /// The layers, lowest first, and then the configurations.
    pub blobs: Vec<Content>,
    /// The manifests of an index's platforms.
    pub children: Vec<Content>,
    /// What the tag points to.
    pub manifest: Content,
    /// A repository from which the client tries to mount the layers.
    pub mount_from: Option<String>,
}

impl Image {
    /// An index of two platforms, or a single manifest.
    pub fn new(rng: &mut Rng, repository: &str, layers: Vec<Content>, is_index: bool) -> Image {
        let tag = format!("v{:016x}", rng.next());
        let descriptors = Vec::from_iter(layers.iter().map(Content::descriptor));
        let mut blobs = layers;
        let mut platform = |architecture: &str| {
            let config = Content::json(
                CONFIG,
                &json!({ "architecture": architecture, "os": "linux", "comment": tag }),
            );
            let manifest = json!({ "schemaVersion": 2, "mediaType": MANIFEST, "config": config.descriptor(), "layers": descriptors });
            blobs.push(config);
            Content::json(MANIFEST, &manifest)
        };
        let (children, manifest) = if is_index {
            let children = vec![platform("amd64"), platform("arm64")];
            let listed = Vec::from_iter(children.iter().map(Content::descriptor));
            let index = json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": listed });
            (children, Content::json(INDEX, &index))
        } else {
            (Vec::new(), platform("amd64"))
        };
        Image {
            repository: repository.to_owned(),
            tag,
            blobs,
            children,
            manifest,
            mount_from: None,
        }
    }

    /// With one small layer that no other image has.
    pub fn small(rng: &mut Rng, repository: &str) -> Image {
        let layers = vec![Content::layer(rng, false)];
        Image::new(rng, repository, layers, false)
    }

    /// A new small layer on up to two layers of this image.
    pub fn derive(&self, rng: &mut Rng, repository: &str, is_index: bool) -> Image {
        let base = self
            .blobs
            .iter()
            .filter(|blob| blob.media_type == LAYER)
            .take(2);
        let layers = base.cloned().chain([Content::layer(rng, false)]).collect();
        Image {
            mount_from: Some(self.repository.clone()).filter(|own| own != repository),
            ..Image::new(rng, repository, layers, is_index)
        }
    }

    /// Returns a new image with all the layers of this one. A client in another repository tries to mount them.
    pub(crate) fn rebuild(&self, rng: &mut Rng, repository: &str) -> Image {
        let layers = self.blobs.iter().filter(|blob| blob.media_type == LAYER);
        Image {
            mount_from: Some(self.repository.clone()).filter(|own| own != repository),
            ..Image::new(rng, repository, layers.cloned().collect(), false)
        }
    }

    pub(crate) fn team(&self) -> &str {
        team_of(&self.repository)
    }
}

impl std::fmt::Display for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.repository, self.tag)
    }
}

pub(crate) fn team_of(repository: &str) -> &str {
    repository.split('/').next().unwrap_or(repository)
}
