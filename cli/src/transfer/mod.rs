//! Moves content between a cluster and an archive.

pub(crate) mod download;
mod fetch;
pub(crate) mod import;
mod layers;
mod patches;
mod upload;

use crate::client::CommandError;

/// Runs `work` on a blocking thread. The work starts immediately, before the returned future is polled.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, CommandError>> {
    let task = tokio::task::spawn_blocking(work);
    async {
        task.await
            .map_err(|error| CommandError::Refused(error.to_string()))
    }
}
