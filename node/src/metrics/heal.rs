//! Metrics of repair and scrubbing.

use std::collections::BTreeSet;

use metadata::query;
use registry::Registry;
use registry::heal::RepairStatus;
use rpc::{STALLED, disk_name, health_name, state_name};
use storage::blob::BlobHealth;

use super::page::Page;

/// The maximum number of time series in the metric `argosy_heal_broken_image`.
const BROKEN_IMAGES_MAX: usize = 100;

pub(super) async fn broken_images(page: &mut Page, registry: &Registry) -> Result<(), String> {
    let lost = registry.lost_blobs(None, true).await;
    let blobs = lost.map_err(|error| error.to_string())?.blobs;
    let images: BTreeSet<_> = blobs.into_iter().flat_map(|blob| blob.images).collect();
    let series = images.into_iter().take(BROKEN_IMAGES_MAX).map(|image| {
        let reference = image
            .tag
            .map_or_else(|| image.manifest.to_string(), |tag| tag.to_string());
        ([image.repository.to_string(), reference], 1_u8)
    });
    let help = "1 for each image that needs a lost, unavailable or damaged blob. At most 100 images are \
         listed.";
    page.gauges(
        "argosy_heal_broken_image",
        help,
        ["repository", "tag"],
        series,
    );
    Ok(())
}

pub(super) async fn repair(page: &mut Page, registry: &Registry) -> Result<(), String> {
    let status = registry
        .repair_status()
        .await
        .map_err(|error| error.to_string())?;
    let help = "Under-replicated blobs in the cluster.";
    page.gauge(
        "argosy_heal_under_replicated_blobs",
        help,
        status.under_replicated_blobs,
    );
    page.gauge(
        "argosy_heal_missing_copies",
        "Missing blob copies in the cluster.",
        status.missing_copies,
    );
    let running = status.running.len();
    page.gauge(
        "argosy_heal_repairs_running",
        "Repairs running on this node.",
        running,
    );
    let help = "Repairs on this node that failed and are waiting to be retried.";
    page.gauge("argosy_heal_repairs_waiting", help, status.backed_off);
    let counts = status.counts;
    let help = "Repairs completed.";
    page.counter("argosy_heal_repairs_done", help, counts.repaired);
    page.counter(
        "argosy_heal_repaired_bytes",
        "Bytes copied by repairs.",
        counts.repaired_bytes,
    );
    page.counter(
        "argosy_heal_repairs_failed",
        "Failed repair attempts.",
        counts.failed,
    );
    page.counter(
        "argosy_heal_copies_adopted",
        "Unrecorded blob files on this node that were added to the metadata as copies.",
        counts.adopted,
    );
    page.counter(
        "argosy_heal_copies_trimmed",
        "Surplus copies dropped.",
        counts.trimmed,
    );
    page.counter(
        "argosy_heal_copies_damaged",
        "Damaged or missing copies found.",
        counts.damaged,
    );
    page.counter(
        "argosy_heal_copies_quarantined",
        "Damaged copies moved to quarantine.",
        counts.quarantined,
    );
    let help = "Damaged or missing copies reported lost.";
    page.counter("argosy_heal_copies_lost", help, counts.reported_lost);
    page.counter(
        "argosy_heal_checks",
        "Comparisons of the blob directory with the replicated metadata.",
        counts.checks,
    );
    suspects(page, &status);
    conditions(page, &status);
    loss(page, status.loss);
    Ok(())
}

fn loss(page: &mut Page, loss: query::Loss) {
    let help = "Blobs of which no node holds a copy.";
    page.gauge("argosy_heal_lost_blobs", help, loss.lost_blobs);
    let help = "Blobs with copies only on nodes that are down.";
    page.gauge(
        "argosy_heal_unavailable_blobs",
        help,
        loss.unavailable_blobs,
    );
}

/// Adds gauges for copies that may be damaged and for nodes that may be down. Only the leader knows which nodes are
/// suspect.
fn suspects(page: &mut Page, status: &RepairStatus) {
    page.gauge(
        "argosy_heal_suspect_copies",
        "Copies reported as damaged and being verified.",
        status.suspect_copies,
    );
    let nodes = status.nodes.iter();
    let suspect = nodes.filter(|node| node.silence.is_some()).count();
    page.gauge(
        "argosy_heal_suspect_nodes",
        "Nodes unreachable from the leader; reported by the leader only.",
        suspect,
    );
}

fn conditions(page: &mut Page, status: &RepairStatus) {
    let states = status.nodes.iter().flat_map(|node| {
        ["up", "down", "draining"].map(|state| {
            let labels = [node.node.to_string(), state.to_owned()];
            (labels, u8::from(state_name(node.state) == state))
        })
    });
    let help = "1 if the node is in the state that the label names, and 0 otherwise.";
    page.gauges("argosy_heal_node_state", help, ["node", "state"], states);
    let healths = [
        BlobHealth::Healthy,
        BlobHealth::Full,
        BlobHealth::ReadOnly,
        BlobHealth::Failed,
    ]
    .map(health_name)
    .into_iter()
    .chain([STALLED])
    .map(|name| ([name.to_owned()], u8::from(disk_name(status) == name)));
    let help =
        "1 if the blob directory has the health status that the label names, and 0 otherwise.";
    page.gauges("argosy_storage_health", help, ["health"], healths);
}

pub(super) async fn scrub(page: &mut Page, registry: &Registry) -> Result<(), String> {
    let status = registry
        .scrub_status()
        .await
        .map_err(|error| error.to_string())?;
    let progress = status.progress.unwrap_or_default();
    page.gauge(
        "argosy_scrub_pass",
        "Number of the latest scrub pass.",
        progress.pass,
    );
    let is_running = progress.pass > 0 && progress.ended_at_ms == 0;
    let help = "1 while a scrub pass is running.";
    page.gauge("argosy_scrub_running", help, u8::from(is_running));
    let help = "End of the latest scrub pass, in Unix milliseconds.";
    page.gauge("argosy_scrub_ended_ms", help, progress.ended_at_ms);
    page.gauge(
        "argosy_scrub_blobs",
        "Blobs read in the latest scrub pass.",
        progress.blobs,
    );
    page.gauge(
        "argosy_scrub_bytes",
        "Bytes read in the latest scrub pass.",
        progress.bytes,
    );
    page.gauge(
        "argosy_scrub_bad_blobs",
        "Bad blobs found in the latest scrub pass.",
        progress.bad,
    );
    let help = "Damaged blobs with no other copy.";
    page.gauge(
        "argosy_scrub_unrecoverable_blobs",
        help,
        status.unrecoverable.len(),
    );
    let help = "Damaged manifests in the state of this node.";
    page.gauge(
        "argosy_scrub_damaged_manifests",
        help,
        status.damaged_manifests.len(),
    );
    let help = "Damaged copies in quarantine.";
    page.gauge(
        "argosy_storage_quarantine_files",
        help,
        status.quarantine.files,
    );
    page.gauge(
        "argosy_storage_quarantine_bytes",
        "Bytes in quarantine.",
        status.quarantine.bytes,
    );
    Ok(())
}
