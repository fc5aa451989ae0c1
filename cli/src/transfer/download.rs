//! From the cluster into an archive.

use std::collections::VecDeque;
use std::sync::Arc;

use airgap::{File, Inventory};
use archive::Writer;
use bytes::Bytes;
use oci::{Digest, Hasher};
use proto::admin::export_reply::Part;
use proto::admin::{ExportReply, ExportRequest};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use crate::client::{self, CommandError, Endpoints};
use crate::holders::{Download, Failure, Fetched, Holders, Located, Receiver};
use crate::progress::Progress;

/// Blobs that are located in one call.
const BATCH: usize = 500;
/// Blobs that are fetched and hashed ahead of the one that is written, and the pieces that each may hold.
const AHEAD: usize = 4;
const PIECES: usize = 8;

/// A cut of the cluster. Its manifests are still to be read.
pub(crate) struct Cut {
    pub(crate) inventory: Inventory,
    pub(crate) json: Vec<u8>,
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
        let mut replies = client::snapshot(endpoints)
            .await?
            .export(request)
            .await?
            .into_inner();
        let mut json = Vec::new();
        let next = loop {
            match replies.message().await?.and_then(|reply| reply.part) {
                Some(Part::Inventory(bytes)) => json.extend_from_slice(&bytes),
                other => break other,
            }
        };
        let inventory =
            Inventory::read(&json[..], json.len() as u64).map_err(archive::ArchiveError::from)?;
        Ok(Cut {
            inventory,
            json,
            next,
            replies,
        })
    }

    /// Writes every manifest and blob.
    pub(crate) async fn write(
        &mut self,
        endpoints: &Endpoints,
        writer: &mut Writer,
    ) -> Result<(), CommandError> {
        let progress = Progress::of_bytes("exporting", self.inventory.content_bytes());
        self.write_manifests(writer, &progress).await?;
        let holders = Arc::new(Holders::new(endpoints, client::backup(endpoints).await?));
        let blobs: Vec<&File> = self.inventory.blobs().collect();
        let mut fetching = VecDeque::new();
        for batch in blobs.chunks(BATCH) {
            let located = holders
                .locate(&Vec::from_iter(batch.iter().map(|file| file.digest)))
                .await?;
            for (file, located) in batch.iter().zip(located) {
                fetching.push_back(Fetch::start(holders.clone(), **file, located));
                if fetching.len() == AHEAD
                    && let Some(first) = fetching.pop_front()
                {
                    first.write(writer, &progress).await?;
                }
            }
        }
        for fetch in fetching {
            fetch.write(writer, &progress).await?;
        }
        Ok(())
    }

    async fn write_manifests(
        &mut self,
        writer: &mut Writer,
        progress: &Progress,
    ) -> Result<(), CommandError> {
        // Repositories share manifests.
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
                        "manifest {digest} is damaged on the node; run `clusterctl scrub`"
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

struct Fetch {
    file: File,
    pieces: mpsc::Receiver<Bytes>,
    task: AbortOnDropHandle<Result<Fetched, CommandError>>,
}

impl Fetch {
    fn start(holders: Arc<Holders>, file: File, located: Located) -> Fetch {
        let (sender, pieces) = mpsc::channel(PIECES);
        let mut relay = Relay {
            digest: file.digest,
            hasher: Hasher::new(file.digest.algorithm()),
            offset: 0,
            sender,
        };
        let task =
            tokio::spawn(async move { holders.copy(&file.digest, located, &mut relay).await });
        Fetch {
            file,
            pieces,
            task: AbortOnDropHandle::new(task),
        }
    }

    async fn write(mut self, writer: &mut Writer, progress: &Progress) -> Result<(), CommandError> {
        writer.file(&self.file)?;
        while let Some(piece) = self.pieces.recv().await {
            writer.write(&piece)?;
            progress.add_bytes(piece.len() as u64);
        }
        let digest = self.file.digest;
        match self
            .task
            .await
            .map_err(|error| CommandError::Refused(error.to_string()))??
        {
            Fetched::Copied => Ok(()),
            Fetched::Lost => Err(CommandError::Refused(format!(
                "{digest} has no copy on any node; see `clusterctl health`"
            ))),
            Fetched::Withheld(reason) => Err(CommandError::Refused(format!(
                "failed to fetch {digest} from any node: {reason}"
            ))),
        }
    }
}

/// An archive cannot be rewound, so the next holder continues where the last one stopped.
struct Relay {
    digest: Digest,
    hasher: Hasher,
    offset: u64,
    sender: mpsc::Sender<Bytes>,
}

impl Receiver for Relay {
    fn offset(&self) -> u64 {
        self.offset
    }

    async fn receive(&mut self, mut download: Download) -> Result<(), Failure> {
        while let Some(piece) = download.next().await? {
            self.hasher.update(&piece);
            self.offset += piece.len() as u64;
            self.sender.send(piece).await.map_err(|_| ended_early())?;
        }
        if self.hasher.clone().finish() != self.digest {
            return Err(CommandError::Refused(format!(
                "{} arrived damaged; run `clusterctl scrub` and retry",
                self.digest
            ))
            .into());
        }
        Ok(())
    }
}
