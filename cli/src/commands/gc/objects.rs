//! Reports and deletes the objects that remain in the bucket after a round of garbage collection.

use input::counted;
use proto::admin::{BucketSweep, GcRound};

use crate::client::{CommandError, Endpoints, insist_through_election};
use crate::commands::bucket;
use crate::output;

pub(super) enum InBucket {
    /// There is nothing to report: the cluster has no bucket, or the caller could not read the bucket's status.
    Nothing,
    /// The objects of deleted blobs stay in the bucket until `storage.trash_ttl_ms` has passed.
    Waiting,
    Swept(BucketSweep),
    Failed(CommandError),
}

impl InBucket {
    /// Returns the state of the bucket's garbage after a round. With `gc run --now`, first asks the leader to delete
    /// the garbage objects.
    pub(super) async fn after(endpoints: &Endpoints, now: bool) -> InBucket {
        match insist_through_election(endpoints, async || bucket::status(endpoints).await).await {
            Ok(status) if status.is_in_use && now => {}
            Ok(status) if status.is_in_use => return InBucket::Waiting,
            Ok(_) | Err(CommandError::Denied(_)) => {
                return InBucket::Nothing;
            }
            Err(error) if now => return InBucket::Failed(error),
            Err(_) => return InBucket::Nothing,
        }
        match bucket::sweep(endpoints).await {
            Ok(sweep) => InBucket::Swept(sweep),
            Err(error) => InBucket::Failed(error),
        }
    }

    pub(super) fn print(&self, round: &GcRound) {
        match self {
            InBucket::Waiting if round.deleted_blobs > 0 => {
                println!(
                    "the deleted blobs stay in the bucket for a further period (set by \
                     storage.trash_ttl_ms); an operator's `gc run --now` frees the space at once"
                );
            }
            InBucket::Swept(sweep) => println!(
                "{} deleted from the bucket, {}",
                counted(sweep.deleted_objects, "object"),
                output::size(sweep.deleted_bytes)
            ),
            _ => {}
        }
    }

    pub(super) fn require_freed(self) -> Result<(), CommandError> {
        match self {
            InBucket::Failed(error) => Err(CommandError::Refused(format!(
                "no object was deleted from the bucket: {error}"
            ))),
            InBucket::Swept(sweep) if !sweep.error.is_empty() => {
                for url in &sweep.left {
                    eprintln!(
                        "clusterctl: still in the bucket: {}",
                        output::printable(url)
                    );
                }
                let remedy = if sweep.left.is_empty() {
                    ""
                } else {
                    ". The objects listed above are unused, so you can remove them by hand and then \
                     repeat this command"
                };
                let left = format!(
                    "the bucket still has {} of garbage, {}: {}{remedy}",
                    counted(sweep.left_objects, "object"),
                    output::size(sweep.left_bytes),
                    sweep.error
                );
                if sweep.refuses_pushes {
                    return Err(CommandError::Refused(left));
                }
                // Only warn, because an object under a legal hold may be undeletable for years. The leader keeps
                // retrying the deletion.
                output::remark("warning", &left);
                Ok(())
            }
            InBucket::Swept(sweep) if sweep.refuses_pushes => Err(CommandError::Refused(
                "the bucket has no garbage left, but it is still full; enlarge it or delete more \
                 images. Some stores, such as MinIO, take a few minutes to free the space"
                    .to_owned(),
            )),
            _ => Ok(()),
        }
    }
}
