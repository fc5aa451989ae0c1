//! Queries the state of the file system, such as its free space. Each query has a timeout, so that a hung disk cannot
//! block the caller.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::shelf::Shelf;
use super::stall::Direction;
use super::threads;
use crate::error::BlobError;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The shorter timeout that is used once the disk is known to hang. A frozen file system still responds to these
/// queries, but a hung NFS mount does not.
const STALLED_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum number of concurrent queries. The limit is needed because each query that hangs keeps occupying a
/// thread.
const CALLS_MAX: usize = 16;

pub(super) struct Questions(Arc<Semaphore>);

impl Default for Questions {
    fn default() -> Questions {
        Questions(Arc::new(Semaphore::new(CALLS_MAX)))
    }
}

impl Questions {
    /// Runs `question` on a blocking thread. Fails if it does not return in time.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        shelf: &Arc<Shelf>,
        question: impl FnOnce(&Shelf) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, BlobError> {
        let answer = async {
            let (turn, shelf) = (Arc::clone(&self.0).acquire_owned().await, Arc::clone(shelf));
            let call = move || {
                let _turn = turn;
                let stalls = &shelf.disk.file_stalls;
                stalls.track(Direction::Read, || question(&shelf))
            };
            threads::run(call).await.unwrap_or(Err(BlobError::Failed))
        };
        let timeout = if shelf.disk.stalled_directory().is_some() {
            STALLED_TIMEOUT
        } else {
            TIMEOUT
        };
        tokio::time::timeout(timeout, answer)
            .await
            .unwrap_or_else(|_| {
                let error =
                    io::Error::new(io::ErrorKind::TimedOut, "the file system is not responding");
                Err(BlobError::io("stat", shelf.files.blobs())(error))
            })
    }
}
