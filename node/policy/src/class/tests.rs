use std::collections::BTreeMap;

use async_trait::async_trait;
use futures::{StreamExt as _, stream};
use oci::media_type::{DOCKER_MANIFEST, OCI_CONFIG, OCI_EMPTY, OCI_MANIFEST};
use oci::{Algorithm, Reference, Tag};
use proptest::prelude::*;
use registry::content::{ByteStream, Document};
use serde_json::{Value, json};

use super::*;

const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const COSIGN: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
const HELM: &str = "application/vnd.cncf.helm.config.v1+json";
const TEXT: &[u8] = br#"{"critical": {}}"#;
const GZIP: &[u8] = b"\x1f\x8b\x08";

struct Blobs(BTreeMap<Digest, Bytes>);

#[async_trait]
impl Source for Blobs {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        unreachable!()
    }
    async fn tags(&self, _: &RepositoryName) -> Result<Vec<Tag>> {
        unreachable!()
    }
    async fn resolve(&self, _: &RepositoryName, _: &Reference) -> Result<Digest> {
        unreachable!()
    }
    async fn manifest(&self, _: &RepositoryName, _: &Reference) -> Result<Document> {
        unreachable!()
    }
    async fn referrers(&self, _: &RepositoryName, _: &Digest) -> Result<Vec<Digest>> {
        unreachable!()
    }
    async fn blob(&self, _: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        let chunks = self.0[digest]
            .chunks(100)
            .map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        Ok(stream::iter(Vec::from_iter(chunks)).boxed())
    }
}

fn digest(bytes: &[u8]) -> Digest {
    Digest::of(Algorithm::Sha256, bytes)
}

fn tar() -> Vec<u8> {
    let (mut builder, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_old());
    header.set_size(2);
    builder.append_data(&mut header, "app", &b"hi"[..]).unwrap();
    builder.into_inner().unwrap()
}

fn config_of(layer: &[u8]) -> String {
    json!({ "os": "linux", "rootfs": { "type": "layers", "diff_ids": [digest(layer)] } })
        .to_string()
}

fn class(kind: &str, config: (&str, &str), layer: (&str, &[u8]), has_subject: bool) -> Class {
    let described = |(kind, bytes): (&str, &[u8])| json!({ "mediaType": kind, "digest": digest(bytes), "size": bytes.len() });
    let config = (config.0, config.1.as_bytes());
    let subject = if has_subject {
        described((OCI_MANIFEST, b"{}"))
    } else {
        Value::Null
    };
    let body = json!({ "schemaVersion": 2, "mediaType": kind, "config": described(config), "layers": [described(layer)], "subject": subject });
    let manifest = Manifest::parse(None, body.to_string().as_bytes()).unwrap();
    let blobs = Blobs(
        [config.1, layer.1]
            .map(|bytes| (digest(bytes), Bytes::copy_from_slice(bytes)))
            .into(),
    );
    futures::executor::block_on(Class::of(
        &blobs,
        &RepositoryName::parse("a").unwrap(),
        manifest,
    ))
    .unwrap()
}

#[test]
fn what_tools_attach_is_an_attachment() {
    for (config, layer, has_subject) in [
        (
            (OCI_CONFIG, config_of(TEXT).as_str()),
            (COSIGN, TEXT),
            false,
        ),
        (
            (OCI_CONFIG, "{}"),
            ("application/vnd.in-toto+json", TEXT),
            false,
        ),
        ((OCI_EMPTY, "{}"), (LAYER, TEXT), true),
        ((OCI_EMPTY, "{}"), ("application/cose", b"\xd2\x84\0"), true),
    ] {
        assert_eq!(
            class(OCI_MANIFEST, config, layer, has_subject),
            Class::Attachment,
            "{config:?} {layer:?}"
        );
    }
}

#[test]
fn a_chart_is_an_artifact_also_with_a_subject() {
    for has_subject in [false, true] {
        let config = (HELM, r#"{"name": "shop"}"#);
        assert_eq!(
            class(OCI_MANIFEST, config, ("text/plain", GZIP), has_subject),
            Class::Artifact
        );
    }
    assert_eq!(
        class(OCI_MANIFEST, ("text/plain", ""), (LAYER, TEXT), false),
        Class::Artifact
    );
}

#[test]
fn a_config_that_could_name_cached_layers_is_an_image() {
    let (own, other) = (digest(TEXT), digest(b"a layer that the runtime has"));
    for config in [
        format!(r#"{{"rootfs": {{"diff_ids": ["{other}"]}}}}"#),
        format!(r#"{{"ROOTF\u017f": {{"diff_ids": ["{other}"]}}}}"#),
        format!(
            r#"{{"rootfs": {{"diff_ids": ["{own}"]}}, "RootFS": {{"diff_ids": ["{other}"]}}}}"#
        ),
        format!(r#"{{"rootfs": {{"diff_ids": ["{own}"], "Diff_IDs": ["{other}"]}}}}"#),
        format!(r#"{{"\ud800": 1, "rootfs": {{"diff_ids": ["{other}"]}}}}"#),
        " ".repeat(CONFIG_MAX_BYTES) + &config_of(b"other"),
    ] {
        let class = class(OCI_MANIFEST, (OCI_EMPTY, &config), (COSIGN, TEXT), true);
        assert_eq!(class, Class::Image, "{:.200}", config.trim());
    }
}

#[test]
fn a_config_may_name_the_layers_of_a_signature_in_any_number() {
    let (own, other) = (digest(TEXT), digest(b"a layer that the runtime has"));
    for (diff_ids, expected) in [
        (vec![own, own], Class::Attachment),
        (vec![own, other], Class::Image),
        (vec![], Class::Image),
    ] {
        let config = json!({ "rootfs": { "diff_ids": diff_ids } }).to_string();
        let class = class(OCI_MANIFEST, (OCI_CONFIG, &config), (COSIGN, TEXT), false);
        assert_eq!(class, expected, "{config}");
    }
}

#[test]
fn podman_and_webassembly_need_no_rootfs() {
    assert_eq!(
        class(DOCKER_MANIFEST, (HELM, "{}"), (LAYER, GZIP), false),
        Class::Image
    );
    assert_eq!(
        class(OCI_MANIFEST, (OCI_CONFIG, "{}"), (COSIGN, &tar()), true),
        Class::Image
    );
    let config = (
        "application/vnd.wasm.config.v0+json",
        r#"{"architecture": "wasm"}"#,
    );
    assert_eq!(
        class(
            OCI_MANIFEST,
            config,
            ("application/wasm", b"(module)"),
            true
        ),
        Class::Image
    );
}

#[test]
fn a_tar_header_may_be_all_text() {
    let mut block = vec![b' '; 512];
    block[0] = b'{';
    assert!(sniff::is_text(&block) && !sniff::is_unpackable(&block));
    let sum: u32 = block.iter().copied().map(u32::from).sum();
    block[148..156].copy_from_slice(format!(" {sum:06o} ").as_bytes());
    assert!(sniff::is_text(&block) && sniff::is_unpackable(&block));
}

proptest! {
    #[test]
    fn no_label_hides_an_image(
        config_type in prop::sample::select(vec!["", OCI_EMPTY, HELM, "a/b", "application/vnd.oci.image.config.v1+JSON"]),
        layer_type in prop::sample::select(vec!["", COSIGN, LAYER, "text/spdx", "application/octet-stream"]),
        layer in prop::sample::select(vec![tar(), GZIP.to_vec(), b"BZh91AY&SY".to_vec(), b"\x50\x2a\x4d\x18".to_vec()]),
        has_subject: bool,
    ) {
        let class = class(OCI_MANIFEST, (config_type, &config_of(&layer)), (layer_type, &layer), has_subject);
        prop_assert_eq!(class, Class::Image);
    }
}
