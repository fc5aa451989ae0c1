//! Numbered images, whose content follows from their name, and a plain client for them.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::json;

use crate::client::digest_of;
use crate::http::{self, Answer, Request, SECURITY, Security};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

#[derive(Clone)]
pub(super) struct Image {
    pub(super) tag: String,
    blobs: [Vec<u8>; 3],
    manifest: Vec<u8>,
}

impl Image {
    /// Neighbours share a layer, which deleting one of them must leave.
    pub(super) fn new(family: &str, number: u64) -> Image {
        let blobs = [
            json!({ family: number }).to_string(),
            format!("{family} {number}").repeat(8000),
            format!("{family} base {}", number / 4),
        ]
        .map(String::into_bytes);
        let [config, own, base] = blobs.each_ref().map(|blob| json!({ "mediaType": "application/octet-stream", "digest": digest_of(blob), "size": blob.len() }));
        let manifest = json!({ "schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [base, own] });
        Image {
            tag: format!("v{number}"),
            blobs,
            manifest: manifest.to_string().into_bytes(),
        }
    }

    /// The one that no neighbour has.
    pub(super) fn layer(&self) -> &[u8] {
        &self.blobs[1]
    }
}

#[derive(Clone, Copy)]
pub(super) struct Registry(SocketAddr, Option<&'static Security>);

impl Registry {
    pub(super) fn node(address: SocketAddr) -> Registry {
        Registry(address, SECURITY.get())
    }

    pub(super) fn open(address: SocketAddr) -> Registry {
        Registry(address, None)
    }

    pub(super) fn send(self, method: &str, path: &str, body: &[u8]) -> Result<Answer> {
        let kind = if path.contains("/manifests/") {
            MANIFEST
        } else {
            "application/octet-stream"
        };
        let headers = format!("Accept: {MANIFEST}\r\nContent-Type: {kind}\r\n");
        let answer = http::send_with(
            self.1,
            self.0,
            &Request {
                method,
                path,
                headers,
                body,
            },
        )
        .map_err(|failure| anyhow!("{method} {path}: {failure:?}"))?;
        ensure!(
            answer.status < 300,
            "{method} {path}: {} {}",
            answer.status,
            answer.codes()
        );
        Ok(answer)
    }

    pub(super) fn push_blob(self, repository: &str, blob: &[u8]) -> Result<()> {
        let opened = self.send("POST", &format!("/v2/{repository}/blobs/uploads/"), &[])?;
        let (_, upload) = opened
            .header("location")
            .and_then(|url| url.split_once("/v2/"))
            .context("no location")?;
        let joint = if upload.contains('?') { '&' } else { '?' };
        self.send(
            "PUT",
            &format!("/v2/{upload}{joint}digest={}", digest_of(blob)),
            blob,
        )
        .map(drop)
    }

    pub(super) fn push(self, repository: &str, image: &Image) -> Result<()> {
        image
            .blobs
            .iter()
            .try_for_each(|blob| self.push_blob(repository, blob))?;
        self.send(
            "PUT",
            &format!("/v2/{repository}/manifests/{}", image.tag),
            &image.manifest,
        )
        .map(drop)
    }

    pub(super) fn pull(self, repository: &str, image: &Image) -> Result<()> {
        let blobs = image
            .blobs
            .iter()
            .map(|blob| (format!("blobs/{}", digest_of(blob)), blob));
        for (path, expected) in [(format!("manifests/{}", image.tag), &image.manifest)]
            .into_iter()
            .chain(blobs)
        {
            ensure!(
                self.send("GET", &format!("/v2/{repository}/{path}"), &[])?
                    .body
                    == *expected,
                "{repository}/{path} differs"
            );
        }
        Ok(())
    }

    pub(super) fn numbers(self, repository: &str) -> Result<Vec<u64>> {
        let list: serde_json::Value = serde_json::from_slice(
            &self
                .send("GET", &format!("/v2/{repository}/tags/list"), &[])?
                .body,
        )?;
        let tags = list["tags"].as_array().into_iter().flatten();
        Ok(tags
            .filter_map(|tag| tag.as_str()?.strip_prefix('v')?.parse().ok())
            .collect())
    }
}
