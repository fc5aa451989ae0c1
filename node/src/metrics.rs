//! `GET /metrics` in the text format of Prometheus: gauges and counters read when they are asked for.
//!
//! Names are `argosy_<floor>_<noun>_<unit>`. Only the capped `argosy_heal_broken_image` has names of repositories in labels.

use std::collections::BTreeSet;

use consensus::{RaftNode, Role};
use metadata::log;
use metadata::query;
use prometheus::core::Collector;
use prometheus::{CounterVec, GaugeVec, Opts, TextEncoder};
use registry::heal::RepairStatus;
use registry::{ReadLevel, Registry};
use storage::blob::{BlobHealth, BlobStore};
use trust::Credentials;

use crate::certificates;
use crate::grpc::heal::{health_name, state_name};

/// Series of `argosy_heal_broken_image`.
const BROKEN_IMAGES_MAX: usize = 100;

/// The value of a sample. Prometheus has only floats.
trait Sample {
    fn value(self) -> f64;
}

macro_rules! samples {
    ($($number:ty),*) => { $(impl Sample for $number {
        fn value(self) -> f64 {
            self as f64
        }
    })* };
}
samples!(u8, u64, u128, usize);

/// The metrics of one scrape.
#[derive(Default)]
struct Page(prometheus::Registry);

impl Page {
    fn gauge(&mut self, name: &str, help: &str, value: impl Sample) {
        self.gauges(name, help, [], [([], value)]);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Sample) {
        self.counters(name, help, [], [([], value)]);
    }

    fn gauges<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        series: impl IntoIterator<Item = ([String; N], impl Sample)>,
    ) {
        let family = GaugeVec::new(Opts::new(name, help), &labels).inspect(|family| {
            for (labels, sample) in series {
                family.with_label_values(&labels).set(sample.value());
            }
        });
        self.add(name, family);
    }

    fn counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        series: impl IntoIterator<Item = ([String; N], impl Sample)>,
    ) {
        let family = CounterVec::new(Opts::new(name, help), &labels).inspect(|family| {
            for (labels, sample) in series {
                family.with_label_values(&labels).inc_by(sample.value());
            }
        });
        self.add(name, family);
    }

    fn add(&mut self, name: &str, family: prometheus::Result<impl Collector + 'static>) {
        if let Err(error) = family.and_then(|family| self.0.register(Box::new(family))) {
            tracing::error!(name, %error, "failed to register a metric");
        }
    }
}

/// Everything this node tells.
///
/// # Errors
/// The state cannot be read.
pub(crate) async fn page(
    raft: &RaftNode,
    registry: &Registry,
    blobs: &dyn BlobStore,
    credentials: &Credentials,
    tls: Option<&tls::Tls>,
) -> Result<String, String> {
    let mut page = Page::default();
    consensus(&mut page, raft);
    if let Some(left) = certificates::left(credentials) {
        let help =
            "Milliseconds until this node's certificate expires; absent if it does not expire.";
        page.gauge("argosy_trust_certificate_left_ms", help, left.as_millis());
    }
    if let Some(tls) = tls {
        let help = "Unix time at which the HTTP port's certificate expires; 0 until ACME has delivered one.";
        let expiry = tls.certificate().map_or(0, |leaf| leaf.not_after_ms / 1000);
        page.gauge(
            "argosy_tls_certificate_expiry_timestamp_seconds",
            help,
            expiry,
        );
    }
    collection(&mut page, raft, registry)?;
    reads(&mut page, registry);
    cache(&mut page, registry);
    // A disk that fails must not take with it what tells so.
    if let Err(error) = blob_directory(&mut page, registry, blobs).await {
        tracing::warn!(%error, "failed to collect some metrics");
    }
    let text = TextEncoder::new().encode_to_string(&page.0.gather());
    text.map_err(|error| error.to_string())
}

/// What the blob directory is asked for, up to what it does not answer. Its health comes first.
async fn blob_directory(
    page: &mut Page,
    registry: &Registry,
    blobs: &dyn BlobStore,
) -> Result<(), String> {
    repair(page, registry).await?;
    disk(page, blobs).await?;
    scrub(page, registry).await?;
    broken_images(page, registry).await
}

async fn broken_images(page: &mut Page, registry: &Registry) -> Result<(), String> {
    let lost = registry.lost_blobs(None, true).await;
    let blobs = lost.map_err(|error| error.to_string())?.blobs;
    let images: BTreeSet<_> = blobs.into_iter().flat_map(|blob| blob.images).collect();
    let series = images.into_iter().take(BROKEN_IMAGES_MAX).map(|image| {
        let reference = image
            .tag
            .map_or_else(|| image.manifest.to_string(), |tag| tag.to_string());
        ([image.repository.to_string(), reference], 1_u8)
    });
    let help = "1 for an image that needs a lost, unavailable or damaged blob; at most 100 images.";
    page.gauges(
        "argosy_heal_broken_image",
        help,
        ["repository", "tag"],
        series,
    );
    Ok(())
}

fn consensus(page: &mut Page, raft: &RaftNode) {
    let status = raft.status();
    page.gauge("argosy_consensus_term", "Raft term.", status.term);
    let help = "1 if this node is in contact with a quorum.";
    page.gauge(
        "argosy_consensus_has_quorum",
        help,
        u8::from(status.has_quorum),
    );
    let leads = u8::from(status.role == Role::Leader && status.has_quorum);
    page.gauge(
        "argosy_consensus_leader",
        "1 if this node is the Raft leader and has a quorum.",
        leads,
    );
    let index = |index: Option<metadata::ids::LogIndex>| index.map_or(0, |index| index.0);
    let last = index(status.last_log_index);
    page.gauge(
        "argosy_consensus_last_log_index",
        "Index of the last Raft log entry.",
        last,
    );
    let committed = index(status.committed);
    page.gauge(
        "argosy_consensus_committed_index",
        "Index of the last committed entry.",
        committed,
    );
    page.gauge(
        "argosy_consensus_applied_index",
        "Index of the last applied entry.",
        status.applied.0,
    );
}

async fn disk(page: &mut Page, blobs: &dyn BlobStore) -> Result<(), String> {
    let usage = blobs.usage().await.map_err(|error| error.to_string())?;
    let total = "Size of the blob file system in bytes.";
    page.gauge("argosy_storage_disk_total_bytes", total, usage.total_bytes);
    let free = "Free bytes on the blob file system.";
    page.gauge("argosy_storage_disk_free_bytes", free, usage.free_bytes);
    let trash = blobs
        .trash_usage()
        .await
        .map_err(|error| error.to_string())?;
    let help = "Bytes of deleted blobs still in the trash.";
    page.gauge("argosy_storage_trash_bytes", help, trash.bytes);
    Ok(())
}

fn collection(page: &mut Page, raft: &RaftNode, registry: &Registry) -> Result<(), String> {
    let read = log::read(raft, |view| Ok((query::stats(view)?, query::gc(view)?)));
    let (stats, gc) = read.map_err(|error| error.to_string())?;
    page.gauge(
        "argosy_metadata_repositories",
        "Repositories.",
        stats.repositories,
    );
    page.gauge("argosy_metadata_manifests", "Manifests.", stats.manifests);
    page.gauge("argosy_metadata_blobs", "Blobs.", stats.blobs);
    page.gauge(
        "argosy_metadata_blob_bytes",
        "Total size of all blobs in bytes, before replication.",
        stats.blob_bytes,
    );
    let paused = u8::from(gc.paused.is_some());
    page.gauge(
        "argosy_gc_paused",
        "1 while garbage collection is paused.",
        paused,
    );
    let collected = gc.collected;
    page.counter(
        "argosy_gc_blobs_deleted",
        "Blobs deleted by garbage collection.",
        collected.blobs,
    );
    let help = "Bytes freed by garbage collection, over all copies.";
    page.counter("argosy_gc_freed_bytes", help, collected.copy_bytes);
    page.counter(
        "argosy_gc_links_removed",
        "Blob links removed by garbage collection.",
        collected.links,
    );
    page.counter(
        "argosy_gc_manifests_purged",
        "Manifests purged by garbage collection.",
        collected.manifests,
    );
    let (rounds, busy_rounds) = registry.gc_rounds();
    let help = "Garbage collection rounds finished by this node since it started.";
    page.counter("argosy_gc_rounds", help, rounds);
    let help = "Garbage collection rounds on this node that found work.";
    page.counter("argosy_gc_busy_rounds", help, busy_rounds);
    Ok(())
}

fn reads(page: &mut Page, registry: &Registry) {
    let counts = [
        ("linearizable", ReadLevel::Linearizable),
        ("available", ReadLevel::Available),
        ("bounded", ReadLevel::Bounded),
        ("local", ReadLevel::Local),
    ]
    .map(|(name, level)| ([name.to_owned()], registry.read_count(level)));
    let reads = counts.clone().map(|(level, count)| (level, count.reads));
    page.counters(
        "argosy_registry_reads",
        "Reads by read level.",
        ["level"],
        reads,
    );
    let help = "Reads below linearizable that the node's own state could not serve.";
    let asked = counts.map(|(level, count)| (level, count.asked));
    page.counters("argosy_registry_reads_asked", help, ["level"], asked);
    let help = "Bytes reserved from limits.request_memory_bytes for bodies.";
    page.gauge(
        "argosy_registry_request_memory_bytes",
        help,
        registry.memory().used_bytes(),
    );
}

fn cache(page: &mut Page, registry: &Registry) {
    let help = "Blob fetches started from other nodes; concurrent readers share one.";
    page.counter("argosy_replication_transfers", help, registry.transfers());
    let Some(cache) = registry.cache_status() else {
        return;
    };
    page.gauge(
        "argosy_cache_blobs",
        "Blobs in the edge cache.",
        cache.blobs,
    );
    page.gauge(
        "argosy_cache_bytes",
        "Bytes in the edge cache.",
        cache.bytes,
    );
    page.gauge(
        "argosy_cache_max_bytes",
        "Size limit of the edge cache in bytes.",
        cache.max_bytes,
    );
    let help = "Blob reads served from the edge cache.";
    page.counter("argosy_cache_hits", help, cache.hits);
    let help = "Blob reads that missed the edge cache.";
    page.counter("argosy_cache_misses", help, cache.misses);
    let help = "Blobs evicted from the edge cache.";
    page.counter("argosy_cache_evictions", help, cache.evictions);
}

async fn repair(page: &mut Page, registry: &Registry) -> Result<(), String> {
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
    let help = "Repairs on this node in backoff after a failure.";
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
        "Orphaned blob files adopted as copies.",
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
        "Comparisons of the blob directory with the state.",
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

/// What is suspected and not decided. Of nodes only the leader knows.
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
    let help = "1 for the current state of each node.";
    page.gauges("argosy_heal_node_state", help, ["node", "state"], states);
    let healths = [
        BlobHealth::Healthy,
        BlobHealth::Full,
        BlobHealth::ReadOnly,
        BlobHealth::Failed,
    ]
    .map(|health| {
        (
            [health_name(health).to_owned()],
            u8::from(status.health == health),
        )
    });
    let help = "1 for the current health of the blob directory.";
    page.gauges("argosy_storage_health", help, ["health"], healths);
}

async fn scrub(page: &mut Page, registry: &Registry) -> Result<(), String> {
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
