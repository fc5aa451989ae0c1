//! What a round of garbage collection leaves in the bucket.

use input::counted;
use proto::admin::{BucketSweep, GcRound};

use crate::client::{CommandError, Endpoints, insist_through_election};
use crate::commands::bucket;
use crate::output;

pub(super) enum InBucket {
    /// There is no bucket, or a login may not ask.
    Nothing,
    /// The objects wait out their trash period.
    Waiting,
    Swept(BucketSweep),
    Failed(CommandError),
}

impl InBucket {
    /// With `now`, the leader deletes the objects first.
    pub(super) async fn after(endpoints: &Endpoints, now: bool) -> InBucket {
        match insist_through_election(endpoints, async || bucket::status(endpoints).await).await {
            Ok(status) if status.is_in_use && now => {}
            Ok(status) if status.is_in_use => return InBucket::Waiting,
            // `Refused` is a node from before buckets.
            Ok(_) | Err(CommandError::Denied(_) | CommandError::Refused(_)) => {
                return InBucket::Nothing;
            }
            Err(error) if now => return InBucket::Failed(error),
            Err(_) => return InBucket::Nothing,
        }
        match bucket::sweep(endpoints).await {
            Ok(sweep) => sweep.map_or(InBucket::Waiting, InBucket::Swept),
            Err(error) => InBucket::Failed(error),
        }
    }

    pub(super) fn print(&self, round: &GcRound) {
        match self {
            InBucket::Waiting if round.deleted_blobs > 0 => {
                println!("their objects stay in the bucket until storage.trash_ttl_ms is over");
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
                    eprintln!("clusterctl: still there: {}", output::printable(url));
                }
                let left = format!(
                    "the bucket still has {} of garbage, {}: {}; nothing needs those listed above, so you can remove them by \
                     hand, and then repeat this command",
                    counted(sweep.left_objects, "object"),
                    output::size(sweep.left_bytes),
                    sweep.error
                );
                if sweep.refuses_pushes {
                    return Err(CommandError::Refused(left));
                }
                // A legal hold may last for years, and the leader keeps trying.
                output::remark("warning", &left);
                Ok(())
            }
            InBucket::Swept(sweep) if sweep.refuses_pushes => Err(CommandError::Refused(
                "the bucket has no garbage left, but it is still full; enlarge it or delete more, unless the store frees \
                 space only minutes later, as MinIO does"
                    .to_owned(),
            )),
            _ => Ok(()),
        }
    }
}
