//! Implements `clusterctl backup fill`, which copies a running cluster's lost blobs from a backup store.

use futures::{StreamExt as _, TryStreamExt as _};
use input::{counted, plural};
use oci::Digest;
use proto::admin::{CountOutsideRequest, ListLostRequest, LostBlob};
use serde::Serialize;

use super::FillArguments;
use super::layout::Entry;
use super::place::Place;
use super::send::{Sender, Sent};
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::progress::Progress;

#[derive(Default, Serialize)]
struct Filled {
    restored_blobs: u64,
    restored_bytes: u64,
    /// One message for each blob that could not be restored, with the reason.
    missing: Vec<String>,
}

/// Asks the first reachable node which blobs are lost, and sends it those blobs from the backup store.
pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: FillArguments,
) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    // Check the bucket first, because objects may have vanished from it without any node having noticed.
    crate::commands::bucket::check_objects(endpoints).await?;
    crate::commands::bucket::find_archived(endpoints).await?;
    let status = client::status(endpoints).await?;
    let totals = status.totals.unwrap_or_default();
    let lost_blobs = totals.lost_blobs + totals.unavailable_blobs + status.damaged_blobs;
    let progress = Progress::new("filled", lost_blobs);
    let mut heal = client::heal(endpoints).await?;
    let client = client::backup(endpoints).await?;
    let sender = Sender { client, place };
    let (mut request, mut filled) = (ListLostRequest::default(), Filled::default());
    loop {
        let page = heal
            .list_lost(client::request(request.clone()))
            .await?
            .into_inner();
        let sends = page.blobs.iter().map(|blob| send(&sender, blob, &progress));
        let mut sends = futures::stream::iter(sends).buffer_unordered(arguments.parallel);
        while let Some((sent, size_bytes)) = sends.try_next().await? {
            match sent {
                Sent::Stored => {
                    filled.restored_blobs += 1;
                    filled.restored_bytes += size_bytes;
                }
                Sent::NotWanted => {}
                Sent::Damaged(problem) => filled.missing.push(problem),
            }
        }
        if page.next.is_empty() {
            report(format, &filled)?;
            return require_reachable_copies(endpoints).await;
        }
        request.after.clone_from(&page.next);
    }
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

async fn send(
    sender: &Sender,
    blob: &LostBlob,
    progress: &Progress,
) -> Result<(Sent, u64), CommandError> {
    let digest = Digest::parse(&blob.digest);
    let entry = Entry {
        digest: digest.map_err(|error| CommandError::Refused(error.to_string()))?,
        size_bytes: blob.size_bytes,
    };
    let sent = sender.blob(&entry, progress).await?;
    progress.add_blob();
    Ok((sent, entry.size_bytes))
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
    }
    match filled.missing.len() {
        0 => Ok(()),
        count => Err(CommandError::Refused(format!(
            "{} lost",
            plural(count, "blob remains", "blobs remain")
        ))),
    }
}
