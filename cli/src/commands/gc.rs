//! `clusterctl gc`.

mod objects;
mod round;

use std::collections::HashSet;

use clap::Subcommand;
use input::counted;
use proto::admin::{
    GcCandidate, GcDryRunRequest, GcPauseRequest, GcResumeRequest, GcStatusReply, GcStatusRequest,
    GcTotals,
};
use serde_json::{Value, json};

use self::round::{print_round, round_as_json};
use super::explain;
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// Candidates asked for at once.
const PAGE: u32 = 1000;

/// What to do with garbage collection.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show garbage collection state, pending work and totals.
    Status,
    /// Run one garbage collection round, and print what was freed and what is still waiting to be freed.
    Run(round::Arguments),
    /// Show what would be collected, why and when, and the space freed. Changes nothing.
    DryRun {
        /// Maximum number of candidates to list.
        #[arg(long, default_value_t = 10_000)]
        limit: usize,
    },
    /// Pause garbage collection on all nodes until `gc resume`.
    Pause {
        /// Reason to show in `gc status`.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Resume garbage collection.
    Resume,
    /// Explain why a blob or manifest is kept, or when and why it is collected.
    Explain {
        /// Blob or manifest digest.
        digest: String,
    },
}

/// Runs a command of garbage collection.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Status => status(endpoints, format).await,
        Command::Run(arguments) => round::run(endpoints, format, arguments).await,
        Command::DryRun { limit } => dry_run(endpoints, format, limit).await,
        Command::Pause { reason } => {
            let who = endpoints.server().map_or("operator", |_| "administrator");
            let reason = reason.unwrap_or_else(|| format!("paused by an {who}"));
            let request = client::request(GcPauseRequest { reason });
            client::gc(endpoints).await?.pause(request).await?;
            say(format, "garbage collection is paused");
            Ok(())
        }
        Command::Resume => {
            let request = client::request(GcResumeRequest {});
            client::gc(endpoints).await?.resume(request).await?;
            say(format, "garbage collection resumed");
            Ok(())
        }
        Command::Explain { digest } => explain::run(endpoints, format, digest).await,
    }
}

fn say(format: Format, done: &str) {
    match format {
        Format::Table => println!("{done}"),
        Format::Json => println!("{:#}", json!({ "done": true })),
    }
}

async fn status(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let request = client::request(GcStatusRequest {});
    let reply = client::gc(endpoints).await?.status(request).await?;
    let status = reply.into_inner();
    match format {
        Format::Json => println!("{:#}", status_as_json(&status)),
        Format::Table => print_status(&status),
    }
    Ok(())
}

fn status_as_json(status: &GcStatusReply) -> Value {
    let limits = status.limits.unwrap_or_default();
    let collected = status.collected.unwrap_or_default();
    let waiting = status.waiting.unwrap_or_default();
    let sweep = status.sweep.unwrap_or_default();
    json!({
        "epoch": status.epoch, "paused": status.paused_reason, "now_ms": status.now_ms,
        "grace_ms": limits.grace_ms, "condemn_delay_ms": limits.condemn_delay_ms,
        "quarantine_ms": limits.quarantine_ms, "undelete_ms": limits.undelete_ms,
        "collected": {
            "links": collected.links, "blobs": collected.blobs, "blob_bytes": collected.blob_bytes,
            "copy_bytes": collected.copy_bytes, "manifests": collected.manifests,
            "repositories": collected.repositories,
        },
        "waiting": {
            "deleted_manifests": status.deleted_manifests,
            "deleted_manifest_bytes": status.deleted_manifest_bytes,
            "deleted_manifests_since_ms": waiting.deleted_manifests_since_ms,
            "unreferenced_links_since_ms": waiting.unreferenced_links_since_ms,
            "unlinked_blobs_since_ms": waiting.unlinked_blobs_since_ms,
            "condemned_blobs_since_ms": waiting.condemned_blobs_since_ms,
            "empty_repositories_since_ms": waiting.empty_repositories_since_ms,
        },
        "node": {
            "id": status.node_id, "is_leader": status.is_leader, "is_automatic": status.is_automatic,
            "last_round": status.last_round.as_ref().map(round_as_json),
            "last_round_age_ms": status.last_round_age_ms,
            "rounds": status.rounds, "busy_rounds": status.busy_rounds,
            "verifying_manifests": status.verifying_manifests,
            "removed_blobs": sweep.removed_blobs, "removed_bytes": sweep.removed_bytes,
            "walks": sweep.walks, "trash_files": sweep.trash_files,
            "trash_bytes": sweep.trash_bytes,
        },
    })
}

fn print_status(status: &GcStatusReply) {
    let limits = status.limits.unwrap_or_default();
    let collected = status.collected.unwrap_or_default();
    let sweep = status.sweep.unwrap_or_default();
    match &status.paused_reason {
        Some(reason) => println!("PAUSED: {}", output::printable(reason)),
        None => println!("garbage collection is running"),
    }
    let unused_ms = [
        limits.grace_ms,
        limits.condemn_delay_ms,
        limits.quarantine_ms,
    ];
    println!(
        "deletes can be undone for {}; a blob that no image uses is deleted after {}",
        output::duration(limits.undelete_ms),
        output::duration(unused_ms.into_iter().fold(0, u64::saturating_add))
    );
    print_waiting(status);
    println!(
        "collected: {}, {} ({} with all copies)   {}   {}",
        counted(collected.blobs, "blob"),
        output::size(collected.blob_bytes),
        output::size(collected.copy_bytes),
        counted(collected.manifests, "manifest"),
        counted(collected.repositories, "repository")
    );
    println!(
        "node {}:    {}, {} removed since it started; {} in its trash",
        status.node_id,
        counted(sweep.removed_blobs, "blob"),
        output::size(sweep.removed_bytes),
        output::size(sweep.trash_bytes)
    );
    if !status.is_automatic {
        println!("automatic rounds are disabled on this node (gc.enabled = false)");
    }
    if let Some(manifests) = status.verifying_manifests {
        println!("full manifest scan in progress: {manifests} scanned");
    }
    if let (Some(round), Some(age_ms)) = (&status.last_round, status.last_round_age_ms) {
        println!(
            "\n{} ran on this node ({} had work to do); the last round, {} ago:",
            counted(status.rounds, "round"),
            status.busy_rounds,
            output::duration(age_ms)
        );
        print_round(round);
    }
}

fn print_waiting(status: &GcStatusReply) {
    let waiting = status.waiting.unwrap_or_default();
    for (since_ms, what) in [
        (waiting.deleted_manifests_since_ms, "deleted manifests"),
        (
            waiting.unreferenced_links_since_ms,
            "blobs that no image uses",
        ),
        (
            waiting.unlinked_blobs_since_ms,
            "blobs without a repository",
        ),
        (
            waiting.condemned_blobs_since_ms,
            "blobs about to be deleted",
        ),
        (waiting.empty_repositories_since_ms, "empty repositories"),
    ] {
        if let Some(since_ms) = since_ms {
            let age_ms = status.now_ms.saturating_sub(since_ms);
            println!(
                "waiting:   {what}; the oldest has waited for {}",
                output::duration(age_ms)
            );
        }
    }
    if status.deleted_manifests > 0 {
        println!(
            "{} can be restored",
            counted(status.deleted_manifests, "deleted manifest")
        );
    }
}

async fn dry_run(endpoints: &Endpoints, format: Format, limit: usize) -> Result<(), CommandError> {
    let mut client = client::gc(endpoints).await?;
    let mut request = GcDryRunRequest {
        after: Default::default(),
        limit: PAGE,
    };
    let mut candidates: Vec<GcCandidate> = Vec::new();
    let mut now_ms = 0;
    let mut is_partial = false;
    loop {
        let asked = client.dry_run(client::request(request.clone()));
        let page = asked.await?.into_inner();
        now_ms = now_ms.max(page.now_ms);
        candidates.extend(page.candidates);
        if page.next.is_empty() {
            break;
        }
        if candidates.len() >= limit {
            is_partial = true;
            break;
        }
        request.after = page.next;
    }
    is_partial |= candidates.len() > limit;
    candidates.truncate(limit);
    let freed = freed(&candidates);
    match format {
        Format::Json => {
            let list = candidates.iter().map(|candidate| {
                json!({
                    "kind": candidate.kind, "digest": candidate.digest,
                    "repository": candidate.repository, "size_bytes": candidate.size_bytes,
                    "next_step": candidate.next_step, "reason": candidate.reason,
                    "due_ms": candidate.due_ms, "is_due": candidate.due_ms <= now_ms,
                    "copies": candidate.copies,
                })
            });
            let list = Value::from_iter(list);
            println!(
                "{:#}",
                json!({
                    "now_ms": now_ms, "is_partial": is_partial, "candidates": list, "blobs": freed.blobs,
                    "blob_bytes": freed.blob_bytes, "copy_bytes": freed.copy_bytes,
                })
            );
        }
        Format::Table => {
            print_candidates(&candidates, now_ms);
            println!(
                "{} to delete, {} ({} with all copies)",
                counted(freed.blobs, "blob"),
                output::size(freed.blob_bytes),
                output::size(freed.copy_bytes)
            );
            if is_partial {
                output::remark("note", "the list is truncated; raise --limit to see more");
            }
        }
    }
    Ok(())
}

/// The blobs that go with the candidates. One may be linked by two repositories, or be a step further on the next page.
fn freed(candidates: &[GcCandidate]) -> GcTotals {
    let mut seen = HashSet::new();
    let mut freed = GcTotals::default();
    for candidate in candidates {
        if candidate.copies > 0 && seen.insert(&candidate.digest) {
            freed.blobs += 1;
            freed.blob_bytes += candidate.size_bytes;
            freed.copy_bytes += candidate.size_bytes * candidate.copies;
        }
    }
    freed
}

fn print_candidates(candidates: &[GcCandidate], now_ms: u64) {
    let mut table = output::table(&["WHAT", "DIGEST", "REPOSITORY", "SIZE", "NEXT", "DUE", "WHY"]);
    for candidate in candidates {
        table.add_row([
            candidate.kind.clone(),
            candidate.digest.clone(),
            candidate.repository.clone(),
            output::size(candidate.size_bytes),
            candidate.next_step.clone(),
            output::due(candidate.due_ms, now_ms),
            candidate.reason.clone(),
        ]);
    }
    println!("{table}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_comes_free_once_and_only_when_nothing_needs_it() {
        let candidate = |digest: &str, size_bytes, copies| GcCandidate {
            digest: digest.to_owned(),
            size_bytes,
            copies,
            ..GcCandidate::default()
        };
        let freed = freed(&[
            candidate("manifest", 1, 0),
            candidate("layer", 10, 3),
            candidate("layer", 10, 3),
            candidate("needed", 100, 0),
            candidate("other", 1000, 2),
        ]);
        assert_eq!((freed.blobs, freed.blob_bytes), (2, 1010));
        assert_eq!(freed.copy_bytes, 2030);
    }
}
