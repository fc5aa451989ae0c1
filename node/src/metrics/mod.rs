//! Gauges and counters that are computed on each scrape. Latencies and request counts are instead recorded as they
//! occur, with `runtime::metrics`.
//!
//! Metric names have the form `argosy_<layer>_<noun>_<unit>`. Only `argosy_heal_broken_image` and `argosy_quota_*`
//! have repository names in their labels, and their numbers of series are limited.

mod heal;
mod health;
mod jobs;
mod page;
mod quotas;
mod sites;

use std::sync::Arc;

use consensus::{RaftNode, Role};
use metadata::log;
use metadata::placement::DomainKind;
use metadata::query;
use oci::{Algorithm, Digest};
use prometheus::TextEncoder;
use prometheus::proto::MetricFamily;
use proto::admin::WebhookStatus;
use registry::{ReadLevel, Registry};
use replication::obstacles::{Cause, Obstacle};
use runtime::Shutdown;
use trust::{Credentials, LiveCredentials};

use self::heal::{broken_images, repair, scrub};
pub(crate) use self::health::LastCheck;
use self::page::Page;
use crate::config::compared::Compared;
use crate::health::disks::{self, Disks};
use crate::host::certificates;

/// Collects metrics from a node's components.
#[derive(Clone)]
pub(crate) struct Collector {
    pub(crate) work: Shutdown,
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) checks: crate::health::checks::Checks,
    pub(crate) disks: Disks,
    pub(crate) credentials: LiveCredentials,
    pub(crate) tls: Option<Arc<tls::Tls>>,
    pub(crate) health: Arc<LastCheck>,
}

impl Collector {
    /// Collects all metrics of this node. Fails if the replicated state cannot be read.
    pub(crate) async fn gather(&self) -> Result<Vec<MetricFamily>, String> {
        let mut page = Page::default();
        let version = [([env!("CARGO_PKG_VERSION").to_owned()], 1_u8)];
        page.gauges(
            "argosy_build_info",
            "Always 1, with the version as a label.",
            ["version"],
            version,
        );
        consensus(&mut page, &self.raft);
        self.health
            .add(&mut page, log::MetadataLog::is_leader(&*self.raft));
        settings(&mut page, &self.checks.compared_settings);
        obstacles(&mut page, &self.checks.monitor.replication.obstacles());
        expiries(
            &mut page,
            &self.credentials.get(),
            self.tls.as_deref(),
            self.work.clock(),
        );
        collection(&mut page, &self.raft, &self.registry)?;
        maintenance(&mut page, &self.raft)?;
        differing_settings(&mut page, &self.checks.admin)?;
        webhooks(&mut page, &self.raft)?;
        backups(&mut page, &self.raft)?;
        quotas::add(&mut page, &self.raft)?;
        sites::image_sets(&mut page, &self.raft, &self.registry)?;
        tokens(&mut page, &self.raft, self.work.clock().unix_ms())?;
        jobs::add(&mut page, &self.work.jobs().list());
        reads(&mut page, &self.registry);
        cache(&mut page, &self.registry);
        // A disk error must not fail the whole scrape, because the other metrics are needed to report that failure.
        if let Err(error) = blob_directory(&mut page, &self.registry, &self.disks).await {
            tracing::warn!(%error, "failed to collect some metrics");
        }
        for kind in [DomainKind::Region, DomainKind::Zone] {
            risks(&mut page, kind, self.checks.risks(kind).await);
        }
        Ok([page.0.gather(), prometheus::gather()].concat())
    }

    /// Returns all metrics in the Prometheus text format.
    pub(crate) async fn text(&self) -> Result<String, String> {
        let text = TextEncoder::new().encode_to_string(&self.gather().await?);
        text.map_err(|error| error.to_string())
    }
}

fn obstacles(page: &mut Page, obstacles: &[Obstacle]) {
    let has = |cause| u8::from(obstacles.iter().any(|obstacle| obstacle.cause == cause));
    page.gauges(
        "argosy_node_obstacle",
        "1 while this node has an obstacle with this cause, which keeps it from taking pushes or serving pulls.",
        ["cause"],
        Cause::ALL.map(|cause| ([cause.name().to_owned()], has(cause))),
    );
}

fn risks(page: &mut Page, domain: DomainKind, risks: Option<(usize, usize)>) {
    let Some((chosen, unexpected)) = risks else {
        return;
    };
    let kinds = [("chosen", chosen), ("unexpected", unexpected)];
    let (name, help) = match domain {
        DomainKind::Region => (
            "argosy_region_risks",
            "Number of problems that would keep the cluster from surviving the loss of one of its regions.",
        ),
        DomainKind::Zone => (
            "argosy_zone_risks",
            "Number of problems that would keep the cluster from surviving the loss of one of its zones.",
        ),
    };
    page.gauges(
        name,
        help,
        ["kind"],
        kinds.map(|(kind, count)| ([kind.to_owned()], count)),
    );
}

fn backups(page: &mut Page, raft: &RaftNode) -> Result<(), String> {
    let last = log::read(raft, admin::backups::last_good).map_err(|error| error.to_string())?;
    if let Some((good_ms, interval_ms)) = last {
        let help = "Unix time at which the last good scheduled backup began; 0 if there is no such \
             backup yet.";
        page.gauge(
            "argosy_backup_last_good_timestamp_seconds",
            help,
            good_ms / 1000,
        );
        let help = "Time between two scheduled backups.";
        page.gauge("argosy_backup_interval_seconds", help, interval_ms / 1000);
    }
    Ok(())
}

fn tokens(page: &mut Page, raft: &RaftNode, now_ms: u64) -> Result<(), String> {
    let expiring = log::read(raft, |view| admin::expiring_tokens(view, now_ms));
    let count = expiring.map_err(|error| error.to_string())?.len() as u64;
    let help = "Long-lived tokens in use that expire within two weeks, or have expired.";
    page.gauge("argosy_tokens_expiring", help, count);
    Ok(())
}

fn webhooks(page: &mut Page, raft: &RaftNode) -> Result<(), String> {
    let all = log::read(raft, webhook::statuses).map_err(|error| error.to_string())?;
    let series = |value: fn(&WebhookStatus) -> u64| {
        all.iter().map(move |one| ([one.name.clone()], value(one)))
    };
    let help = "Undelivered events that match a webhook's filters.";
    page.gauges(
        "argosy_webhook_backlog_events",
        help,
        ["webhook"],
        series(|one| one.backlog),
    );
    let help = "Failed deliveries since a webhook's last success.";
    page.gauges(
        "argosy_webhook_consecutive_failures",
        help,
        ["webhook"],
        series(|one| one.failures),
    );
    let help = "Events that a webhook skipped because its backlog was full.";
    page.counters(
        "argosy_webhook_dropped_events_total",
        help,
        ["webhook"],
        series(|one| one.dropped),
    );
    Ok(())
}

fn maintenance(page: &mut Page, raft: &RaftNode) -> Result<(), String> {
    let mode = log::read(raft, metadata::maintenance::get).map_err(|error| error.to_string())?;
    let help = "1 while maintenance mode is on.";
    page.gauge("argosy_maintenance", help, u8::from(mode.is_some()));
    Ok(())
}

fn differing_settings(page: &mut Page, admin: &admin::Admin) -> Result<(), String> {
    let count = admin.count_differing_settings();
    let help = "The cluster settings for which this node's configuration gives another value.";
    page.gauge(
        "argosy_settings_differing",
        help,
        count.map_err(|error| error.to_string())? as u64,
    );
    Ok(())
}

fn settings(page: &mut Page, compared: &[Compared]) {
    let series = compared.iter().map(|one| {
        let digest = Digest::of(Algorithm::Sha256, one.value.as_bytes());
        let start = digest.as_bytes().first_chunk().copied().unwrap_or_default();
        let labels = [one.key.to_owned(), one.scope.clone()];
        (labels, u64::from(u32::from_be_bytes(start)))
    });
    page.gauges(
        "argosy_setting_checksum",
        "A checksum of the value of a setting that should be equal on other nodes.",
        ["key", "scope"],
        series,
    );
}

fn expiries(
    page: &mut Page,
    credentials: &Credentials,
    tls: Option<&tls::Tls>,
    clock: &runtime::Clock,
) {
    if let Some((left, not_after_ms)) =
        certificates::left(credentials, clock).zip(credentials.not_after_ms())
    {
        let help =
            "Milliseconds until this node's certificate expires; absent if it does not expire.";
        page.gauge("argosy_trust_certificate_left_ms", help, left.as_millis());
        let help =
            "Unix time at which this node's certificate expires; absent if it does not expire.";
        page.gauge(
            "argosy_trust_certificate_expiry_timestamp_seconds",
            help,
            not_after_ms / 1000,
        );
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
}

/// Adds the metrics that need the blob directory, and stops at the first error. The directory's health comes first, so
/// that it is reported even if the disk is failing.
async fn blob_directory(page: &mut Page, registry: &Registry, disks: &Disks) -> Result<(), String> {
    repair(page, registry).await?;
    disk(page, disks).await?;
    scrub(page, registry).await?;
    broken_images(page, registry).await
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
    if let Some(skew_ms) = raft.clock_skew_ms() {
        let help =
            "How far this node's clock is ahead of the leader's; absent while that is unknown.";
        page.gauge("argosy_clock_skew_seconds", help, skew_ms as f64 / 1000.0);
    }
    let index = |index: Option<metadata::ids::LogIndex>| index.map_or(0, |index| index.0);
    let last = index(status.last_log_index);
    page.gauge(
        "argosy_consensus_last_log_index",
        "Index of the last Raft log entry.",
        last,
    );
    let committed = status.committed_index();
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

async fn disk(page: &mut Page, disks: &Disks) -> Result<(), String> {
    let (blobs, rooms) = (
        &disks.blobs,
        disks.rooms().await.map_err(|error| error.to_string())?,
    );
    let help = "Fraction of bytes or inodes still available to pushes on the fullest data file \
             system.";
    let least = rooms.iter().map(disks::share_left).fold(1.0, f64::min);
    page.gauge("argosy_storage_disk_room_ratio", help, least);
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
        ("tags", ReadLevel::Tags),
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
    let help = "Reads at a level weaker than linearizable that this node could not serve from its local \
         state.";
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
    let help =
        "Blob fetches started from other nodes. Concurrent readers of a blob share one fetch.";
    page.counter("argosy_replication_transfers", help, registry.transfers());
    let (fetched, help) = (
        registry.fetched_bytes(),
        "Blob bytes fetched from this region (near) and from elsewhere (far).",
    );
    let sources = [
        (["near".to_owned()], fetched.near),
        (["far".to_owned()], fetched.far),
    ];
    page.counters(
        "argosy_replication_fetched_bytes_total",
        help,
        ["source"],
        sources,
    );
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
