//! Implements `clusterctl backup fill`, which copies missing blobs from a backup store into a running cluster. Each
//! blob is sent to one node, and the cluster's repair then replicates it.

mod damaged;
mod plan;
mod room;
mod targets;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use input::{counted, plural};
use oci::Digest;
use proto::admin::backup_client::BackupClient;
use proto::admin::{CountOutsideRequest, FillStatus, NoteAbsentRequest};
use serde::Serialize;
use tonic::transport::Channel;

use super::place::Place;
use super::send::Sent;
use super::{FillArguments, claim, layout};
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::progress::Progress;
use damaged::DamagedNode;
use plan::Plan;
use targets::Targets;

/// The number of absent blobs that are reported to the cluster in one request.
const ABSENT_AT_ONCE: usize = 256;

#[derive(Default, Serialize)]
struct Filled {
    restored_blobs: u64,
    restored_bytes: u64,
    /// One message for each blob that could not be restored, with the reason.
    missing: Vec<String>,
    /// The number of blobs that an unfinished restore still lacks, for example because `--repos` excluded their
    /// repositories.
    unfilled_blobs: u64,
}

pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: FillArguments,
) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    // Check the bucket first, because objects may have vanished from it without any node having noticed.
    crate::commands::bucket::check_objects(endpoints).await?;
    crate::commands::bucket::find_archived(endpoints).await?;
    let client = client::backup(endpoints).await?;
    let plan = Plan::new(client.clone(), &arguments.repos);
    let pending = note_absent(&client, &[]).await?;
    let (needs, nodes) = plan.needs().await?;
    let targets = Targets::connect(endpoints, client.clone(), &place, nodes).await;
    let is_restoring = !pending.backup_id.is_empty();
    if is_restoring {
        needs.require(&targets.rooms())?;
    }
    // Mark blobs as lost only if this store holds the backup that is being restored. If `--from` names a different
    // store, a blob that is missing there may still exist in the backup's own store.
    let is_source = is_restoring
        && layout::backup_ids(&place)
            .await?
            .contains(&pending.backup_id);

    let progress = Progress::of_bytes("filled", needs.bytes);
    let damaged_nodes = DamagedNode::find_all(endpoints, &place).await?;
    let repairs = stream::iter(&damaged_nodes).flat_map(|node| node.repairs(&arguments.repos));
    let blobs = plan.blobs().map_ok(|blob| (&targets, blob)).chain(repairs);
    let sends = blobs.map_ok(|(targets, blob)| targets.send(blob, &progress));
    let mut sends = sends.try_buffer_unordered(arguments.parallel).boxed_local();
    let (mut filled, mut absent) = (Filled::default(), Vec::new());
    while let Some((entry, sent)) = sends.try_next().await? {
        match sent {
            Sent::Stored => {
                filled.restored_blobs += 1;
                filled.restored_bytes += entry.size_bytes;
            }
            Sent::NotWanted => {}
            Sent::Skipped(problem) => filled.missing.push(problem),
            Sent::Damaged(problem) => {
                filled.missing.push(problem);
                absent.extend(is_source.then_some(entry.digest));
            }
        }
        if absent.len() == ABSENT_AT_ONCE {
            note_absent(&client, &std::mem::take(&mut absent)).await?;
        }
    }
    if !absent.is_empty() {
        note_absent(&client, &absent).await?;
    }
    // Several nodes may have listed the same blob.
    filled.missing.sort_unstable();
    filled.missing.dedup();
    filled.unfilled_blobs = note_absent(&client, &[]).await?.unfilled_blobs;
    if filled.unfilled_blobs == 0 && filled.missing.is_empty() {
        release_backups(endpoints, &place).await?;
    } else if is_restoring && !is_source && !filled.missing.is_empty() {
        let text = format!(
            "this store does not have backup {}, which is being restored",
            pending.backup_id
        );
        output::remark("warning", &text);
    }
    report(format, &filled)?;
    require_reachable_copies(endpoints).await
}

/// Tells the cluster that the backup store lacks these blobs. Returns the status of the unfinished restore, if there is
/// one.
async fn note_absent(
    client: &BackupClient<Channel>,
    digests: &[Digest],
) -> Result<FillStatus, CommandError> {
    let digests = digests.iter().map(|one| one.to_key().into()).collect();
    let request = client::request(NoteAbsentRequest { digests });
    Ok(client.clone().note_absent(request).await?.into_inner())
}

/// Removes the marker that keeps a backup from being pruned while this cluster is restored from it. Does nothing while
/// the cluster still has lost blobs.
///
/// This function looks for the marker in every backup, because the cluster forgets the backup's ID when the restore
/// ends, and that may have happened before this command started.
async fn release_backups(endpoints: &Endpoints, place: &Place) -> Result<(), CommandError> {
    let status = client::status(endpoints).await?;
    if status.totals.unwrap_or_default().lost_blobs > 0 {
        return Ok(());
    }
    for id in layout::backup_ids(place).await? {
        if let Err(error) = claim::unmark_for_fill(place, &id, &status.cluster_id).await {
            let text = format!(
                "{error}; backup {id} will not be pruned, so when you no longer need this \
                 backup, delete it by its ID"
            );
            output::remark("warning", &text);
        }
    }
    Ok(())
}

/// Fails if some blobs are stored only on unreachable nodes. `backup fill` cannot restore those yet, because a blob
/// counts as lost only after its nodes are marked down or their region is lost.
async fn require_reachable_copies(endpoints: &Endpoints) -> Result<(), CommandError> {
    let (_, rows) = crate::overview::look(endpoints).await?;
    let nodes = Vec::from_iter(
        rows.iter()
            .filter(|row| row.reply.is_some())
            .map(|row| row.member.id),
    );
    if nodes.len() == rows.len() {
        return Ok(());
    }
    match client::heal(endpoints)
        .await?
        .count_outside(client::request(CountOutsideRequest { nodes }))
        .await?
        .into_inner()
        .blobs
    {
        0 => Ok(()),
        blobs => Err(CommandError::Refused(format!(
            "{} only on unreachable nodes; repeat this command once those nodes are marked down",
            plural(blobs, "blob is", "blobs are")
        ))),
    }
}

fn report(format: Format, filled: &Filled) -> Result<(), CommandError> {
    if format == Format::Json {
        println!("{:#}", serde_json::json!(filled));
    } else {
        filled.missing.iter().for_each(|line| println!("{line}"));
        let size = output::size(filled.restored_bytes);
        println!(
            "{} restored, {size}",
            counted(filled.restored_blobs, "blob")
        );
        if filled.unfilled_blobs > 0 {
            let left = counted(filled.unfilled_blobs, "blob");
            println!("the restore is not complete: it still lacks {left}");
        }
    }
    match filled.missing.len() {
        0 => Ok(()),
        count => Err(CommandError::Refused(format!(
            "{} lost",
            plural(count, "blob remains", "blobs remain")
        ))),
    }
}
