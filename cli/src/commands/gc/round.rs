//! `clusterctl gc run`.

use std::time::Duration;

use proto::admin::{GcRound, GcRunRequest, GcStatusReply, GcStatusRequest};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::confirm::confirm;
use crate::output::{self, Format};

/// A round scans every manifest before it deletes.
const ROUND_TIME: Duration = Duration::from_secs(3600);

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Free deleted images at once, so that they can no longer be restored. Pushes in progress keep their blobs.
    #[arg(long)]
    now: bool,
    /// Do not ask for confirmation.
    #[arg(long, short, requires = "now")]
    yes: bool,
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
    if arguments.now && !arguments.yes {
        let count = status().await?.deleted_manifests;
        confirm(
            &format!("{count} deleted manifests can no longer be restored after this; continue?"),
            "nothing was collected; confirm, or pass --yes",
        )?;
    }
    let attempt = async || {
        let mut request = tonic::Request::new(GcRunRequest {});
        request.set_timeout(ROUND_TIME);
        let mut client = client::gc(endpoints).await?;
        if arguments.now {
            let reply = client.run_now(request).await?.into_inner();
            return Ok((reply.round, reply.kept_for_pushes));
        }
        Ok((client.run(request).await?.into_inner().round, 0))
    };
    let (round, kept) = client::insist_through_election(endpoints, attempt).await?;
    let (round, waiting) = (
        round.unwrap_or_default(),
        waiting(&client::insist_through_election(endpoints, status).await?),
    );
    if format == Format::Json {
        let mut document = round_as_json(&round);
        document["kept_for_pushes"] = kept.into();
        document["waiting"] = waiting
            .iter()
            .map(|(what, ms)| json!({ "what": what, "first_freed_in_ms": ms }))
            .collect();
        println!("{document:#}");
    } else {
        print_round(&round);
        if kept > 0 {
            println!("{kept} blobs are kept, because a push of the last hour may still need them");
        }
        for (what, ms) in &waiting {
            println!(
                "waiting: {what}; the first are freed in {}",
                output::duration(*ms)
            );
        }
        if !waiting.is_empty() && !arguments.now {
            println!("`gc dry-run` lists them, and `gc run --now` frees them at once");
        }
    }
    round.disagreement.map_or(Ok(()), |reason| {
        Err(CommandError::Refused(format!(
            "garbage collection is paused: {reason}"
        )))
    })
}

/// Each stage that holds something, with the milliseconds until its oldest blobs are deleted.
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
        "{} blobs deleted, {} ({} with all copies)",
        round.deleted_blobs,
        output::size(round.blob_bytes),
        output::size(round.copy_bytes)
    );
    for (count, what) in [
        (round.condemned_blobs, "blobs condemned"),
        (round.removed_links, "links removed"),
        (round.purged_manifests, "deleted manifests purged"),
        (round.collected_manifests, "untagged manifests deleted"),
        (round.removed_repositories, "empty repositories removed"),
        (
            round.verified_manifests,
            "manifests scanned for verification",
        ),
        (
            round.unverified_blobs,
            "condemned blobs wait for the next scan of all manifests",
        ),
        (
            round.held_blobs,
            "condemned blobs wait for deleted manifests that can be restored",
        ),
        (
            round.kept_for_backup,
            "condemned blobs wait for the end of a backup, export or import",
        ),
    ] {
        if count > 0 {
            println!("{count} {what}");
        }
    }
    if round.is_more_due {
        println!("more work remains for the next round");
    }
}
