//! Checks that a write is still authorized at the moment it commits. This avoids a read barrier before every write
//! request (decision 26).

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use metadata::command::Command;
use metadata::log::LogError;
use metadata::resource;
use metadata::response::{Outcome, Rejection, Response};
use replication::COMMIT_TIMEOUT;
use tokio::sync::oneshot;

use crate::{BodyError, Caller, Chunk, Registry, RegistryError, Result};

/// The number of optimistic attempts to commit a write. If all attempts fail, permissions are checked after a read
/// barrier instead, so that frequent changes to unrelated settings cannot make the write fail.
const ATTEMPTS: usize = 2;

/// Checks a caller's permissions against the state that this node has applied.
#[derive(Clone)]
pub struct Permit(Arc<dyn Fn() -> Result<()> + Send + Sync>);

impl Permit {
    /// Wraps a permission check. `check` may read only the resources in the state (users, grants and so on), because
    /// only changes to resources are detected at commit time.
    pub fn new(check: impl Fn() -> Result<()> + Send + Sync + 'static) -> Permit {
        Permit(Arc::new(check))
    }

    /// Returns a permit that runs the check of `first`, if there is one, and then `check`.
    pub(crate) fn after(
        first: Option<Permit>,
        check: impl Fn() -> Result<()> + Send + Sync + 'static,
    ) -> Permit {
        Permit::new(move || {
            first.iter().try_for_each(|Permit(first)| first())?;
            check()
        })
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Permit")
    }
}

impl Registry {
    pub(crate) async fn propose_for(&self, caller: &Caller, command: Command) -> Result<Outcome> {
        let propose = |command| {
            self.unless_quorum_lost(
                self.log.propose(command, &caller.subject, caller.deadline),
                LogError::OutcomeUnknown,
            )
        };
        if let Some(Permit(check)) = &caller.permit {
            for _ in 0..ATTEMPTS {
                // Read the revision before checking permissions, so that the entry is rejected if they change during
                // the check.
                let revision = self.look(resource::revision)?.value;
                check()?;
                let outcome =
                    propose(Command::Authorized(revision, Box::new(command.clone()))).await?;
                if !matches!(
                    outcome.response,
                    Response::Rejected(Rejection::StaleResource { .. })
                ) {
                    return Ok(outcome);
                }
            }
            self.barrier(caller.deadline).await?;
            check()?;
        }
        propose(command).await
    }

    /// Wraps the body of an upload that is forwarded to another node, which does not know the caller's permissions.
    /// After the last byte, the wrapper checks the permissions again, and fails the body unless they still hold. The
    /// returned channel receives the reason for the failure.
    pub(crate) fn permit_at_end(
        &self,
        caller: &Caller,
        mut chunk: Chunk,
    ) -> (Chunk, oneshot::Receiver<RegistryError>) {
        let ((refuse, refusal), log) = (oneshot::channel(), self.log.clone());
        if let Some(Permit(check)) = caller.permit.clone() {
            let end = async move {
                let current = log
                    .barrier(runtime::now() + COMMIT_TIMEOUT)
                    .await
                    .map_err(RegistryError::Unavailable);
                current
                    .and_then(|_| check())
                    .map(|()| Bytes::new())
                    .map_err(|error| {
                        let _ = refuse.send(error);
                        BodyError::from("not authorized")
                    })
            };
            chunk.body = Box::pin(chunk.body.chain(stream::once(end)));
        }
        (chunk, refusal)
    }
}
