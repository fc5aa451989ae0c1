//! Downloads one blob in a task, and checks its digest.

use std::sync::Arc;

use bytes::Bytes;
use oci::{Digest, Hasher};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::client::CommandError;
use crate::holders::{Download, Failure, Fetched, Holders, Located, Receiver};

/// The maximum number of downloaded chunks that are buffered ahead of the reader.
const PIECES: usize = 8;

pub(super) struct Fetch {
    digest: Digest,
    pieces: mpsc::Receiver<Bytes>,
    task: AbortOnDropHandle<Result<Fetched, CommandError>>,
}

impl Fetch {
    pub(super) fn start(holders: Arc<Holders>, digest: Digest, located: Located) -> Fetch {
        let (sender, pieces) = mpsc::channel(PIECES);
        let mut relay = Relay {
            digest,
            hasher: Hasher::new(digest.algorithm()),
            offset: 0,
            sender,
        };
        let task = tokio::spawn(async move { holders.copy(&digest, located, &mut relay).await });
        Fetch {
            digest,
            pieces,
            task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the next chunk of the blob, or `None` at its end. Must not be called again after it has returned `None`
    /// or an error.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, CommandError> {
        if let Some(piece) = self.pieces.recv().await {
            return Ok(Some(piece));
        }
        let digest = self.digest;
        match (&mut self.task)
            .await
            .map_err(|error| CommandError::Refused(error.to_string()))??
        {
            Fetched::Copied => Ok(None),
            Fetched::Lost => Err(CommandError::Refused(format!(
                "{digest} has no copy on any node; see `clusterctl health`"
            ))),
            Fetched::Withheld(reason) => Err(CommandError::Refused(format!(
                "failed to fetch {digest} from any node: {reason}"
            ))),
        }
    }
}

/// Hashes and forwards the chunks of a download. If a node fails, the download resumes from another node at the same
/// offset, because bytes already written to the archive cannot be taken back.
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
            self.sender
                .send(piece)
                .await
                .map_err(|_| CommandError::Refused("interrupted".to_owned()))?;
        }
        if self.hasher.clone().finish() != self.digest {
            return Err(CommandError::Refused(format!(
                "the downloaded blob {} does not match its digest; run `clusterctl scrub start` \
                 and retry",
                self.digest
            ))
            .into());
        }
        Ok(())
    }
}
