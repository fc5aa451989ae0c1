//! Downloads the manifests and blobs of an export from the cluster, and writes them to an archive.

use std::collections::VecDeque;
use std::sync::Arc;

use airgap::{File, Inventory};
use archive::Writer;
use oci::Digest;
use proto::admin::export_reply::Part;
use proto::admin::{ExportNotes, ExportReply, ExportRequest};
use tonic::Streaming;

use super::fetch::Fetch;
use super::patches::Patches;
use crate::client::{self, CommandError, Endpoints};
use crate::holders::Holders;
use crate::progress::Progress;

/// The number of blobs whose locations are looked up in one request.
const BATCH: usize = 500;
/// The number of blobs that are downloaded and hashed concurrently, including the blob that is being written.
const AHEAD: usize = 4;

/// An export of the cluster's content at one log index. The inventory has been received, and the manifests are still to
/// be read from the response stream.
pub(crate) struct Cut {
    pub(crate) inventory: Inventory,
    pub(crate) json: Vec<u8>,
    pub(crate) notes: ExportNotes,
    holders: Arc<Holders>,
    patches: Patches,
    next: Option<Part>,
    replies: Streaming<ExportReply>,
}

fn ended_early() -> CommandError {
    CommandError::Unavailable("the export ended early; retry".to_owned())
}

impl Cut {
    pub(crate) async fn take(
        endpoints: &Endpoints,
        request: ExportRequest,
    ) -> Result<Cut, CommandError> {
        let holders = Arc::new(Holders::new(endpoints, client::backup(endpoints).await?));
        let mut replies = client::snapshot(endpoints)
            .await?
            .export(request)
            .await?
            .into_inner();
        let (mut json, mut notes) = (Vec::new(), ExportNotes::default());
        let next = loop {
            match replies.message().await?.and_then(|reply| reply.part) {
                Some(Part::Inventory(bytes)) => json.extend_from_slice(&bytes),
                Some(Part::Notes(more)) => {
                    notes.warnings.extend(more.warnings);
                    notes.layers.extend(more.layers);
                    notes.upstreams.extend(more.upstreams);
                    notes
                        .incomplete_repositories
                        .extend(more.incomplete_repositories);
                }
                other => break other,
            }
        };
        let mut inventory =
            Inventory::read(&json[..], json.len() as u64).map_err(archive::ArchiveError::from)?;
        inventory.upstreams.extend(notes.upstreams.drain());
        inventory
            .incomplete
            .append(&mut notes.incomplete_repositories);
        Ok(Cut {
            inventory,
            json,
            notes,
            patches: Patches::new(holders.clone()),
            holders,
            next,
            replies,
        })
    }

    /// Replaces layers by patches where that saves enough space. Returns a warning for each layer that is exported in
    /// full because creating its patch failed.
    pub(crate) async fn patch(&mut self) -> Result<Vec<String>, CommandError> {
        if self.notes.layers.is_empty() {
            return Ok(Vec::new());
        }

        let warnings = self
            .patches
            .make(&mut self.inventory, &self.notes.layers)
            .await;
        self.json = self
            .inventory
            .to_json()
            .map_err(archive::ArchiveError::from)?;

        Ok(warnings)
    }

    /// Writes every manifest and blob.
    pub(crate) async fn write(&mut self, writer: &mut Writer) -> Result<(), CommandError> {
        let progress = Progress::of_bytes("exporting", self.inventory.content_bytes());
        self.write_manifests(writer, &progress).await?;
        let holders = &self.holders;
        let mut blobs = Vec::new();
        for file in self.inventory.blobs() {
            if self.patches.has(file) {
                self.patches.write(file, writer)?;
                progress.add_bytes(file.size);
            } else {
                blobs.push(file);
            }
        }
        let mut fetching = VecDeque::new();
        for batch in blobs.chunks(BATCH) {
            let located = holders
                .locate_to_copy(&Vec::from_iter(batch.iter().map(|file| file.digest)))
                .await?;
            for (file, located) in batch.iter().zip(located) {
                fetching.push_back((*file, Fetch::start(holders.clone(), file.digest, located)));
                if fetching.len() == AHEAD
                    && let Some(first) = fetching.pop_front()
                {
                    write_blob(first, writer, &progress).await?;
                }
            }
        }
        for fetch in fetching {
            write_blob(fetch, writer, &progress).await?;
        }
        Ok(())
    }

    async fn write_manifests(
        &mut self,
        writer: &mut Writer,
        progress: &Progress,
    ) -> Result<(), CommandError> {
        // Several repositories may list the same manifest, but it must be written only once.
        let mut is_written = vec![false; self.inventory.files.len()];
        let mut expected = self
            .inventory
            .manifests()
            .map(|(_, manifest)| manifest.digest);
        while let Some(Part::Manifests(batch)) = self.next.take() {
            for body in batch.bodies {
                let digest = expected.next().ok_or_else(ended_early)?;
                if Digest::of(digest.algorithm(), &body) != digest {
                    return Err(CommandError::Refused(format!(
                        "manifest {digest} is damaged on the node; run `clusterctl scrub start`"
                    )));
                }
                let at = self.inventory.position(&digest).ok_or_else(ended_early)?;
                if !std::mem::replace(&mut is_written[at], true) {
                    writer.file(&self.inventory.files[at])?;
                    writer.write(&body)?;
                    progress.add_bytes(body.len() as u64);
                }
            }
            self.next = self.replies.message().await?.and_then(|reply| reply.part);
        }
        expected.next().map_or(Ok(()), |_| Err(ended_early()))
    }
}

async fn write_blob(
    (file, mut fetch): (&File, Fetch),
    writer: &mut Writer,
    progress: &Progress,
) -> Result<(), CommandError> {
    writer.file(file)?;
    while let Some(piece) = fetch.next().await? {
        writer.write(&piece)?;
        progress.add_bytes(piece.len() as u64);
    }
    Ok(())
}
