//! Counting of copies. Those that are ready while an entry is on its way share the next one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::apply::MAX_PLACEMENTS_PER_COMMAND;
use metadata::command::{AddPlacements, Command, Placement};
use metadata::log::{LogError, MetadataLog};
use metadata::response::{Rejection, Response};
use runtime::Shutdown;
use tokio::sync::{mpsc, oneshot};

use crate::Replication;

/// What became of one copy: it counts, or the log refused it, or gave no answer.
type Counted = Result<Result<(), Rejection>, LogError>;

struct Asked {
    placement: Placement,
    answer: oneshot::Sender<Counted>,
}

/// The way to the task that counts the copies this node knows of.
pub(crate) struct Placements(mpsc::Sender<Asked>);

impl Placements {
    /// Starts the task. It proposes for many, so it must not end with one of them.
    pub(crate) fn start(
        log: Arc<dyn MetadataLog>,
        propose_timeout: Duration,
        shutdown: &Shutdown,
    ) -> Placements {
        let (sender, mut asked) = mpsc::channel(MAX_PLACEMENTS_PER_COMMAND);
        let stop = shutdown.token();
        shutdown.spawn("count copies", async move {
            loop {
                let mut batch = Vec::new();
                tokio::select! {
                    biased;
                    // Once: a branch that is always ready would leave no turn to those who still have to ask. Whoever has asked
                    // is still answered.
                    () = stop.cancelled(), if !asked.is_closed() => asked.close(),
                    taken = asked.recv_many(&mut batch, MAX_PLACEMENTS_PER_COMMAND) => {
                        if taken == 0 {
                            return;
                        }
                        count(log.as_ref(), batch, runtime::now() + propose_timeout).await;
                    }
                }
            }
        });
        Placements(sender)
    }
}

async fn count(log: &dyn MetadataLog, batch: Vec<Asked>, deadline: Instant) {
    let batch = batch
        .into_iter()
        .map(|asked| (asked.placement, asked.answer));
    let (placements, answers): (Vec<_>, Vec<_>) = batch.unzip();
    let command = Command::AddPlacements(AddPlacements { placements });
    let outcome = log.propose(command, "", deadline).await;
    let same = |counted: Counted| vec![counted; answers.len()];
    let results = match outcome.map(|outcome| outcome.response) {
        Ok(Response::PlacementsAdded(results)) => results.into_iter().map(Ok).collect(),
        Ok(Response::Rejected(rejection)) => same(Ok(Err(rejection))),
        // The answer to something else says nothing of these.
        Ok(_) => same(Err(LogError::OutcomeUnknown)),
        Err(error) => same(Err(error)),
    };
    for (answer, counted) in answers.into_iter().zip(results) {
        // Who has left does not need it.
        let _ = answer.send(counted);
    }
}

impl Replication {
    /// Counts a copy, which its node has pinned under an open repair ticket (protocols.md 6.3). A refusal is no error:
    /// another node may take its place.
    ///
    /// # Errors
    /// [`LogError`] when the log gave no answer. The copy may count all the same.
    pub async fn add_placement(
        &self,
        placement: Placement,
    ) -> Result<Result<(), Rejection>, LogError> {
        let (answer, counted) = oneshot::channel();
        let asked = Asked { placement, answer };
        let sent = self.placements.0.send(asked).await;
        sent.map_err(|_| LogError::ShuttingDown)?;
        counted.await.map_err(|_| LogError::ShuttingDown)?
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::future::join_all;
    use metadata::view::MetadataView as _;

    use super::*;
    use crate::testing::{Cluster, ONE, TWO, noise, sha256, stop};

    #[tokio::test(start_paused = true)]
    async fn copies_that_are_ready_together_share_entries_and_have_answers_of_their_own() {
        let cluster = Cluster::new(2, 2, 1);
        let replication = cluster.replication.clone();
        let mut placements = Vec::new();
        for seed in 0..99 {
            placements.push(Placement {
                ticket: replication.repair_ticket().await.unwrap(),
                node: ONE,
                digest: cluster.put(&noise(10, seed), &[TWO]).await,
            });
        }
        let unknown = sha256(b"unknown");
        placements[33].digest = unknown;
        let before = cluster.log.snapshot().applied();
        let asked = placements.iter();
        let counted = join_all(asked.map(|one| replication.add_placement(*one))).await;
        for (placement, counted) in placements.iter().zip(counted) {
            let expected = match placement.digest == unknown {
                true => Err(Rejection::BlobUnknown),
                false => Ok(()),
            };
            assert_eq!(counted.unwrap(), expected);
        }
        assert_eq!(cluster.log.snapshot().applied().0, before.0 + 2);
        stop(cluster).await;
        let late = replication.add_placement(placements[0]).await;
        assert_matches!(late, Err(LogError::ShuttingDown));
    }
}
