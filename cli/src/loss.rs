//! Lists the images that are broken because no node can serve one of their blobs.

use std::collections::{BTreeMap, BTreeSet};

use proto::admin::heal_client::HealClient;
use proto::admin::{ImageName, ListLostRequest};
use serde_json::{Value, json};
use tonic::Status;
use tonic::transport::Channel;

use crate::client;

/// The broken images, merged from the reports of several nodes.
#[derive(Debug, Default)]
pub(crate) struct BrokenImages {
    /// Maps each image (repository, tag and manifest digest) to the states of its missing blobs, such as "lost".
    images: BTreeMap<(String, String, String), BTreeSet<String>>,
    /// True if the list of images may be incomplete.
    is_partial: bool,
}

impl BrokenImages {
    /// Fetches up to `pages` pages of broken images from one node, and adds them to the list.
    pub(crate) async fn add(
        &mut self,
        client: &mut HealClient<Channel>,
        pages: usize,
    ) -> Result<(), Status> {
        let mut after = String::new();
        for _ in 0..pages {
            let request = ListLostRequest {
                after,
                with_images: true,
            };
            let page = client
                .list_lost(client::request(request))
                .await?
                .into_inner();
            self.is_partial |= page.omits_images;
            for blob in page.blobs {
                for ImageName {
                    repository,
                    tag,
                    manifest,
                } in blob.images
                {
                    let states = self.images.entry((repository, tag, manifest)).or_default();
                    states.insert(blob.state.clone());
                }
            }
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
        self.is_partial = true;
        Ok(())
    }

    /// Marks the list as incomplete, because a node that knows of broken images could not be queried.
    pub(crate) fn note_gap(&mut self) {
        self.is_partial = true;
    }

    pub(crate) fn as_json(&self) -> Value {
        let images = self.images.iter().map(|((repository, tag, manifest), states)| {
            let tag = Some(tag).filter(|tag| !tag.is_empty());
            json!({ "repository": repository, "tag": tag, "manifest": manifest, "states": states })
        });
        json!({ "images": Value::from_iter(images), "complete": !self.is_partial })
    }

    /// Returns a line of text for each of the first `limit` images, and true if there may be more images.
    pub(crate) fn lines(&self, limit: usize) -> (Vec<String>, bool) {
        let lines = self
            .images
            .iter()
            .take(limit)
            .map(|((repository, tag, manifest), states)| {
                let states = Vec::from_iter(states.iter().map(String::as_str)).join(" and ");
                if tag.is_empty() {
                    format!("image {repository}@{manifest} needs {states} blobs")
                } else {
                    format!("image {repository}:{tag} needs {states} blobs")
                }
            });
        (
            lines.collect(),
            self.is_partial || self.images.len() > limit,
        )
    }
}
