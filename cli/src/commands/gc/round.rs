//! `clusterctl gc run`.

use std::time::Duration;

use input::{counted, plural};
use proto::admin::{
    GcRound, GcRunNowReply, GcRunRequest, GcStatusReply, GcStatusRequest, UsageRequest,
};
use serde_json::{Value, json};

use super::objects::InBucket;
use crate::client::{self, CommandError, Endpoints};
use crate::confirm::confirm;
use crate::output::{self, Format};

/// The timeout for one round. It is long because a round scans every manifest before it deletes blobs.
const ROUND_TIME: Duration = Duration::from_secs(3600);
const REPOSITORIES_SHOWN: usize = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Free deleted images at once, so that they can no longer be restored. A push that relied on one of their blobs has to be repeated.
    /// This needs an operator's credentials.
    #[arg(long)]
    now: bool,
    /// Also free what unfinished pushes have uploaded. Every push in progress fails, and has to be repeated.
    #[arg(long, requires = "now")]
    abandon_pushes: bool,
    /// Do not ask for confirmation.
    #[arg(long, short, requires = "now")]
    yes: bool,
}

fn ask(deleted_manifests: u64, abandons_pushes: bool) -> Result<(), CommandError> {
    let deleted = counted(deleted_manifests, "deleted manifest");
    let pushes = if abandons_pushes {
        ", and pushes in progress will fail"
    } else {
        ""
    };
    confirm(
        &format!(
            "{deleted} can no longer be restored after this garbage collection{pushes}; continue?"
        ),
        "nothing was collected; confirm, or pass --yes",
    )
}

async fn request_round(
    endpoints: &Endpoints,
    arguments: &Arguments,
) -> Result<GcRunNowReply, CommandError> {
    let mut request = tonic::Request::new(GcRunRequest {
        abandon_pushes: arguments.abandon_pushes,
    });
    // Set no deadline with a login, because the HTTP client turns any deadline into a timeout of 60 seconds.
    if endpoints.server().is_none() {
        request.set_timeout(ROUND_TIME);
    }
    let mut client = client::gc(endpoints).await?;
    if arguments.now {
        return Ok(client.run_now(request).await?.into_inner());
    }
    Ok(GcRunNowReply {
        round: client.run(request).await?.into_inner().round,
        ..GcRunNowReply::default()
    })
}

pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let status = async || {
        Ok::<_, CommandError>(
            client::gc(endpoints)
                .await?
                .status(client::request(GcStatusRequest {}))
                .await?
                .into_inner(),
        )
    };
    if arguments.now {
        endpoints.credentials()?;
    }
    if arguments.now && !arguments.yes {
        ask(status().await?.deleted_manifests, arguments.abandon_pushes)?;
    }
    let attempt = async || request_round(endpoints, &arguments).await;
    let mut done = client::insist_through_election(endpoints, attempt).await?;
    let (round, waiting) = (
        done.round.take().unwrap_or_default(),
        waiting(&client::insist_through_election(endpoints, status).await?),
    );
    let bucket = InBucket::after(endpoints, arguments.now).await;
    if format == Format::Json {
        let mut document = round_as_json(&round);
        if let InBucket::Swept(sweep) = &bucket {
            document["bucket"] = json!(sweep);
        }
        document["kept_for_pushes"] = done.kept_for_pushes.into();
        document["skipped_edges"] = json!(done.skipped_edges);
        document["unfinished"] = json!(done.unfinished);
        document["waiting"] = waiting
            .iter()
            .map(|(what, ms)| json!({ "what": what, "first_freed_in_ms": ms }))
            .collect();
        println!("{document:#}");
    } else {
        print_round(&round);
        bucket.print(&round);
        if arguments.now {
            print_unfinished(&done);
            print_untagged(endpoints).await;
        } else {
            print_waiting(&waiting);
        }
    }
    bucket.require_freed()?;
    round.disagreement.map_or(Ok(()), |reason| {
        Err(CommandError::Refused(format!(
            "garbage collection is paused: {reason}"
        )))
    })
}

fn print_waiting(waiting: &[(&str, u64)]) {
    for (what, ms) in waiting {
        println!(
            "waiting: {what}; the oldest will be freed in {}",
            output::duration(*ms)
        );
    }
    if !waiting.is_empty() {
        println!(
            "`gc dry-run` lists the waiting items, and an operator's `gc run --now` frees them at once"
        );
    }
}

fn print_unfinished(done: &GcRunNowReply) {
    if !done.skipped_edges.is_empty() {
        println!(
            "unreachable edge nodes were skipped, so any push that was in progress on them has to \
             be repeated: {}",
            output::node_ids(done.skipped_edges.iter().copied())
        );
    }
    let now_ms = output::now_ms();
    let shown = done.unfinished.len().min(REPOSITORIES_SHOWN);
    let (named, others) = done.unfinished.split_at(shown);
    let others = others.iter().map(|one| one.kept_for_ms).max().map(|ms| {
        let place = counted(others.len(), "other repository");
        (others.iter().map(|one| one.bytes).sum(), place, ms)
    });
    let named = named.iter();
    let named = named.map(|one| (one.bytes, one.repository.clone(), one.kept_for_ms));
    for (bytes, place, ms) in named.chain(others) {
        println!(
            "{} in {place} is kept for unfinished pushes until {} UTC (in {})",
            output::size(bytes),
            output::moment(now_ms + ms),
            output::duration(ms)
        );
    }
    if shown > 0 {
        println!(
            "run this command again after the time shown above, or add --abandon-pushes to free \
             the space now"
        );
    } else if done.kept_for_pushes > 0 {
        // Print only the number of blobs. The reply names no repositories if images also use the kept blobs.
        let kept = plural(done.kept_for_pushes, "blob is", "blobs are");
        println!("{kept} kept for unfinished pushes of the last hour");
    }
}

/// Prints how much space untagged images use, and how to free it.
async fn print_untagged(endpoints: &Endpoints) {
    let Ok(mut content) = client::content(endpoints).await else {
        return;
    };
    let report = content
        .usage(client::request(UsageRequest::default()))
        .await;
    for part in report.iter().flat_map(|report| &report.get_ref().parts) {
        if part.name == "untagged" && part.bytes > 0 {
            let size = output::size(part.bytes);
            println!(
                "{size} is still used by untagged images; delete them with `{}`",
                part.freed_by
            );
        }
    }
}

/// Returns each non-empty stage of garbage collection, with the time in milliseconds until its oldest blobs are
/// deleted.
fn waiting(status: &GcStatusReply) -> Vec<(&'static str, u64)> {
    let (since, limits) = (
        status.waiting.unwrap_or_default(),
        status.limits.unwrap_or_default(),
    );
    let unlinked_ms = limits.condemn_delay_ms.saturating_add(limits.quarantine_ms);
    let stages = [
        (
            "deleted images that can be restored",
            since.deleted_manifests_since_ms,
            limits
                .undelete_ms
                .max(limits.grace_ms)
                .saturating_add(unlinked_ms),
        ),
        (
            "blobs without a manifest",
            since.unreferenced_links_since_ms,
            limits.grace_ms.saturating_add(unlinked_ms),
        ),
        (
            "blobs without a repository",
            since.unlinked_blobs_since_ms,
            unlinked_ms,
        ),
        (
            "condemned blobs",
            since.condemned_blobs_since_ms,
            limits.quarantine_ms,
        ),
    ];
    let left = stages.into_iter().filter_map(|(what, since_ms, wait_ms)| {
        Some((
            what,
            since_ms?
                .saturating_add(wait_ms)
                .saturating_sub(status.now_ms),
        ))
    });
    left.collect()
}

pub(super) fn round_as_json(round: &GcRound) -> Value {
    json!({
        "collected_manifests": round.collected_manifests,
        "purged_manifests": round.purged_manifests, "removed_links": round.removed_links,
        "condemned_blobs": round.condemned_blobs, "deleted_blobs": round.deleted_blobs,
        "blob_bytes": round.blob_bytes, "copy_bytes": round.copy_bytes,
        "removed_repositories": round.removed_repositories,
        "verified_manifests": round.verified_manifests,
        "unverified_blobs": round.unverified_blobs, "held_blobs": round.held_blobs,
        "kept_for_backup": round.kept_for_backup,
        "is_more_due": round.is_more_due, "disagreement": round.disagreement,
    })
}

pub(super) fn print_round(round: &GcRound) {
    println!(
        "{} deleted, {} ({} with all copies)",
        counted(round.deleted_blobs, "blob"),
        output::size(round.blob_bytes),
        output::size(round.copy_bytes)
    );
    for (count, noun, what) in [
        (round.purged_manifests, "deleted manifest", "purged"),
        (round.collected_manifests, "untagged manifest", "deleted"),
        (round.removed_repositories, "empty repository", "removed"),
        (
            round.condemned_blobs.saturating_sub(round.deleted_blobs),
            "blob",
            "marked for deletion",
        ),
        (
            round.unverified_blobs,
            "blob",
            "kept until the next scan of all manifests",
        ),
        (
            round.held_blobs,
            "blob",
            "kept for deleted manifests that can be restored",
        ),
        (
            round.kept_for_backup,
            "blob",
            "kept until the end of a backup, export or import",
        ),
    ] {
        if count > 0 {
            println!("{} {what}", counted(count, noun));
        }
    }
    if round.is_more_due {
        println!("more work remains for the next round");
    }
}
