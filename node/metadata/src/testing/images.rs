//! Images in a [`MemoryLog`], for the tests of what decides about them. Their content is their name.

use oci::{Digest, RepositoryName};

use super::{commit, digest, manifest, open, reference, repository, upgraded};
use crate::command::{Command, PutManifest, RaiseFeatureLevel, TicketKind};
use crate::ids::NodeId;
use crate::memory::MemoryLog;
use crate::profile::FEATURE_LEVEL;
use crate::response::Response;

/// One repository of a cluster of one node, at the newest feature level.
pub struct Images {
    /// The state.
    pub log: MemoryLog,
    /// Where the images are.
    pub name: RepositoryName,
}

impl Images {
    /// Without any image yet.
    pub fn new(name: &str) -> Images {
        let images = Images {
            log: MemoryLog::new(NodeId(1)),
            name: repository(name),
        };
        images.apply(super::initialize(1, 1));
        images.apply(upgraded(1, FEATURE_LEVEL));
        images.apply(Command::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }));
        images
    }

    /// Applies a command that must be accepted.
    #[track_caller]
    pub fn apply(&self, command: Command) -> Response {
        let response = self.log.apply(command).unwrap().response;
        assert!(!matches!(response, Response::Rejected(_)), "{response:?}");
        response
    }

    /// The digest of a manifest or blob.
    pub fn digest(content: &str) -> Digest {
        digest(content)
    }

    /// Uploads the blobs, and returns the image for [`Images::push`].
    pub fn image(&self, body: &str, blobs: &[&str], tags: &[&str]) -> PutManifest {
        for blob in blobs {
            if let Response::TicketsOpened { first, .. } = self.apply(open(TicketKind::Upload, 1)) {
                self.apply(Command::CommitBlob(commit(
                    first,
                    self.name.as_str(),
                    blob,
                    &[1],
                )));
            }
        }
        manifest(self.name.as_str(), body, blobs, tags)
    }

    /// An index for [`Images::push`].
    pub fn index(&self, body: &str, children: &[&str], tags: &[&str]) -> PutManifest {
        let mut index = manifest(self.name.as_str(), body, &[], tags);
        (index.media_type, index.facts.is_index) = (oci::MediaType::oci_index(), true);
        index.facts.manifests = children.iter().map(|child| reference(child)).collect();
        index
    }

    /// Stores a manifest.
    #[track_caller]
    pub fn push(&self, manifest: PutManifest) {
        self.apply(Command::PutManifest(manifest));
    }
}
