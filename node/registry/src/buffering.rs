//! Decides which uploads may buffer their bytes and stream them to other nodes while they arrive. That takes memory on
//! every node, so it needs a reservation. An upload without one writes each piece at once, and is copied at its end.

use std::sync::Arc;
use std::time::Duration;

use runtime::Job;
use storage::error::BlobError;
use tokio::sync::OwnedSemaphorePermit;

use crate::append::keep;
use crate::sessions::{Receiving, Session, Writer};
use crate::{Registry, Result};

/// An upload gives its memory back once its client has sent nothing for this long.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(10);
/// Each time that an idle upload gives its memory back (a "rest"), its streams to other nodes must restart from the
/// first byte. After this many rests, the upload is copied only at its end, so that a client that often pauses cannot
/// multiply the traffic between nodes.
const RESTS_MAX: u32 = 3;

/// Starts the job that frees the memory of uploads whose clients have gone, or pause between two requests.
pub(crate) fn start(registry: &Arc<Registry>) {
    let action = "free the memory of idle uploads";
    let job = Job::new(&registry.shutdown, "idle-uploads", action, IDLE_AFTER / 2);
    registry.repeat(job, |registry| async move {
        registry.rest_uploads(IDLE_AFTER).await;
        Result::Ok(())
    });
}

impl Receiving {
    /// Writes what is buffered, ends the streams to other nodes, and gives the reservation back.
    pub(crate) async fn rest(&mut self) -> std::result::Result<(), BlobError> {
        self.rests += u32::from(self.spread.take().is_some());
        let flushed = self.staged.flush().await;
        self.memory = None;
        flushed
    }
}

impl Registry {
    pub(crate) async fn rest_uploads(&self, silence: Duration) {
        for session in self.sessions.all() {
            if session.silence() >= silence
                && let Ok(mut writer) = session.lock()
                && let Writer::Receiving(receiving) = &mut *writer
                && receiving.memory.is_some()
                && let Err(error) = receiving.rest().await
            {
                let error = keep(&session, &mut writer, error);
                tracing::warn!(%error, "failed to write the bytes of an idle upload");
            }
        }
    }

    /// Lets an upload that has outgrown memory keep its buffers and start its copies, if a reservation can be had.
    /// Otherwise writes its bytes at once. Call this after each piece.
    pub(crate) async fn buffer_or_write(
        &self,
        session: &Session,
        receiving: &mut Receiving,
    ) -> std::result::Result<(), BlobError> {
        if receiving.spread.is_some() || receiving.staged.in_memory().is_some() {
            return Ok(());
        }
        if receiving.memory.is_none() {
            receiving.memory = self.memory.try_stream_upload();
        }
        if receiving.memory.is_none() {
            return receiving.staged.flush().await;
        }
        if receiving.rests >= RESTS_MAX || self.goes_to_bucket(&session.repository).unwrap_or(false)
        {
            return Ok(());
        }
        let spread = self.replication.start_spread(
            receiving.staged.reader(),
            receiving.algorithm,
            &session.repository,
            &session.id.random,
        );
        match spread {
            Ok(spread) => receiving.spread = Some(spread),
            // The end of the upload tries again, and reports the error.
            Err(error) => tracing::warn!(error = %error, "failed to start blob replication"),
        }
        Ok(())
    }

    /// Returns the reservation that a finished upload holds while its copies are made, and waits for one if necessary.
    /// A blob that is still in memory needs none.
    pub(crate) async fn memory_for_copies(
        &self,
        receiving: &mut Receiving,
    ) -> Result<Option<OwnedSemaphorePermit>> {
        if receiving.memory.is_some() || receiving.staged.in_memory().is_some() {
            return Ok(receiving.memory.take());
        }
        let deadline = runtime::now() + self.options.get().copies_timeout;
        let size_bytes = receiving.staged.len_bytes();
        self.memory
            .copy_upload(size_bytes, deadline)
            .await
            .map(Some)
    }
}
