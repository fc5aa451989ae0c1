//! The few names and images that all steps choose from, so that they collide.

use std::sync::LazyLock;

use oci::{Algorithm, Digest, media_type};
use serde_json::{Value, json};
use trust::signing::SigningKey;

pub(crate) const REPOSITORIES: [&str; 2] = ["shop/web", "prod/api"];
pub(crate) const TAGS: [&str; 3] = ["v1", "v2", "live"];
const LAYER_BYTES: usize = 1000;

/// A manifest with what must be pushed before it.
pub(crate) struct Content {
    pub(crate) body: String,
    pub(crate) digest: Digest,
    pub(crate) blobs: Vec<String>,
    /// Positions in [`IMAGES`].
    pub(crate) platforms: Vec<usize>,
}

/// Three images, and two indexes that share one of them, and an index of the first index.
pub(crate) static IMAGES: LazyLock<Vec<Content>> = LazyLock::new(|| {
    let mut all = Vec::from_iter(["a", "b", "c"].map(image));
    all.push(index(&all, vec![0, 1]));
    all.push(index(&all, vec![1, 2]));
    let nested = [descriptor(media_type::OCI_INDEX, &all[3].body)];
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": nested });
    all.push(content(&manifest, Vec::new(), vec![3]));
    all
});

pub(crate) static KEYS: LazyLock<[SigningKey; 2]> = LazyLock::new(|| {
    let directory = tempfile::tempdir().unwrap();
    ["old", "new"].map(|name| SigningKey::create(&directory.path().join(name)).unwrap())
});

pub(crate) fn digest_of(text: &str) -> Digest {
    Digest::of(Algorithm::Sha256, text.as_bytes())
}

fn descriptor(media_type: &str, text: &str) -> Value {
    json!({ "mediaType": media_type, "digest": digest_of(text).to_string(), "size": text.len() })
}

fn content(manifest: &Value, blobs: Vec<String>, platforms: Vec<usize>) -> Content {
    let body = manifest.to_string();
    Content {
        digest: digest_of(&body),
        body,
        blobs,
        platforms,
    }
}

pub(crate) fn image(letter: &str) -> Content {
    let layer = letter.repeat(LAYER_BYTES);
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": media_type::OCI_MANIFEST,
        "config": descriptor("application/vnd.oci.image.config.v1+json", "{}"),
        "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
    });
    content(&manifest, vec!["{}".to_owned(), layer], Vec::new())
}

pub(crate) fn index(images: &[Content], platforms: Vec<usize>) -> Content {
    let listed = platforms
        .iter()
        .zip(["amd64", "arm64"])
        .map(|(at, architecture)| {
            let mut listed = descriptor(media_type::OCI_MANIFEST, &images[*at].body);
            listed["platform"] = json!({ "os": "linux", "architecture": architecture });
            listed
        });
    let manifest = json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": Vec::from_iter(listed) });
    content(&manifest, Vec::new(), platforms)
}

/// Cosign's format, for its tag or as a referrer.
pub(crate) fn signature(image: &Content, key: usize, is_referrer: bool) -> Content {
    let digest = image.digest.to_string();
    let payload =
        json!({ "critical": { "image": { "docker-manifest-digest": digest } } }).to_string();
    let mut layer = descriptor("application/vnd.dev.cosign.simplesigning.v1+json", &payload);
    layer["annotations"] =
        json!({ "dev.cosignproject.cosign/signature": KEYS[key].sign(&payload) });
    let mut manifest = json!({
        "schemaVersion": 2,
        "mediaType": media_type::OCI_MANIFEST,
        "config": descriptor("application/vnd.oci.empty.v1+json", "{}"),
        "layers": [layer],
    });
    if is_referrer {
        let kind = if image.platforms.is_empty() {
            media_type::OCI_MANIFEST
        } else {
            media_type::OCI_INDEX
        };
        manifest["artifactType"] = "application/vnd.dev.cosign.artifact.sig.v1+json".into();
        manifest["subject"] = descriptor(kind, &image.body);
    }
    content(&manifest, vec!["{}".to_owned(), payload], Vec::new())
}
