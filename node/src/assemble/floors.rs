//! The floors above consensus: replication and the registry.

use std::sync::Arc;
use std::time::Duration;

use bucket::{Bucket, Store, Upkeep};
use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::log::MetadataLog;
use registry::{Bounds, ReadLevel, ReadOptions, Registry, RegistryOptions};
use replication::client::{Directory, GrpcPeers};
use replication::objects::ObjectHolder;
use replication::peers::BlobPeers;
use replication::server::{BlobServer, ServerOptions, UploadHandler};
use replication::{Replication, ReplicationOptions};
use runtime::{Clients, Job, Live, MemoryLimit, Shutdown};
use storage::blob::BlobStore;
use trust::Dialer;

use crate::assemble::StartupError;
use crate::config::{self, Config};
use crate::recovery::journal::RaftReplica;
use crate::recovery::journal::restore::Restorer;

/// The offline window of an idle node is shorter than configured by at most twice this.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

const LINKS_INTERVAL: Duration = Duration::from_secs(1);

/// The services above consensus.
pub(crate) struct Upper {
    pub(crate) registry: Arc<Registry>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) blob_server: BlobServer,
    pub(crate) peers: Arc<dyn BlobPeers>,
    pub(crate) directory: Directory,
    pub(crate) bucket: Option<(Store, Arc<Restorer>)>,
}

/// Starts both on top of `raft`. `clients` are those the front will serve.
pub(crate) fn start(
    live: &Live<Config>,
    raft: &Arc<RaftNode>,
    blobs: &Arc<dyn BlobStore>,
    dialer: &Dialer,
    clients: &Clients,
    work: &Shutdown,
) -> Result<Upper, StartupError> {
    let log: Arc<dyn MetadataLog> = raft.clone();
    let (config, blobs) = (&*live.get(), blobs.clone());
    // As consensus has it: what is configured here wins over what the nodes told the cluster.
    let configured = config.raw.cluster.members.iter();
    let configured = configured.map(|member| (NodeId(member.id), member.grpc.clone()));
    let directory = Directory::of(log.clone()).with_configured(configured.collect());
    let options = replication_options(config);
    let peers: Arc<dyn BlobPeers> = GrpcPeers::of_cluster(
        log.clone(),
        dialer.clone(),
        directory.clone(),
        clients.clone(),
        options.copies_timeout,
        raft.stripe_budget(),
        work,
    );
    let settings = config.raw.bucket.options()?;
    let store = settings.as_ref().map(Store::open).transpose()?;
    let bucket = store.map(|store| {
        let (upkeep, clock) = (upkeep(config, raft), work.clock().clone());
        let bucket = Bucket::new(store.clone(), log.clone(), blobs.clone(), upkeep, clock);
        (store, bucket)
    });
    let objects = bucket
        .as_ref()
        .map(|(_, bucket)| -> Arc<dyn ObjectHolder> { bucket.clone() });
    let replication = Replication::with_objects(
        log.clone(),
        blobs.clone(),
        peers.clone(),
        objects,
        options,
        work.clone(),
    );
    let registry = Registry::new(
        log,
        blobs.clone(),
        replication.clone(),
        peers.clone(),
        live.map(registry_options),
        work.clone(),
    );
    report_blocked_links(&registry, raft, work);
    let blob_server = blob_server(&registry, blobs, clients, work);
    blob_server.relay_through(&replication);
    if let Some((_, bucket)) = &bucket {
        bucket.report_damage_to(damage_reporter(&registry));
        start_bucket(config, raft, bucket, work);
        blob_server.fall_back_to(bucket.clone());
    }
    Ok(Upper {
        registry,
        replication,
        blob_server,
        peers,
        directory,
        bucket: bucket
            .map(|(store, bucket)| (store, Arc::new(Restorer::new(config, raft.clone(), bucket)))),
    })
}

fn start_bucket(config: &Config, raft: &RaftNode, bucket: &Arc<Bucket>, work: &Shutdown) {
    raft.archive_to(Arc::<Bucket>::downgrade(bucket));
    if config.is_secluded {
        bucket.start_holding(work);
    } else {
        bucket.start(config.gc.walk_interval, work);
    }
}

fn report_blocked_links(registry: &Arc<Registry>, raft: &Arc<RaftNode>, work: &Shutdown) {
    let (registry, raft) = (registry.clone(), raft.clone());
    let mut job = Job::new(work, "peer-links", "report blocked links", LINKS_INTERVAL);
    work.background("report blocked links", async move {
        loop {
            job.run(async {
                registry
                    .blocked_peers()
                    .map(|nodes| raft.set_blocked(nodes))
            })
            .await;
        }
    });
}

fn upkeep(config: &Config, raft: &Arc<RaftNode>) -> Upkeep {
    let raw = &config.raw;
    let replica = RaftReplica {
        raft: raft.clone(),
        scratch_directory: raw.node.data_dir.join("snapshots/journal"),
    };
    Upkeep {
        replica: raw.bucket.metadata.then(|| Arc::new(replica) as _),
        heartbeat_ms: u32::try_from(raw.bucket.heartbeat_ms).unwrap_or(u32::MAX),
        trash_ttl_ms: raw.storage.trash_ttl_ms,
        scrub_interval: config.heal.scrub_interval,
        scrub_bytes_per_second: config.heal.scrub_bytes_per_second,
        scrub_bytes_per_month: raw.bucket.scrub_bytes_per_month,
        scrubs_content: raw.bucket.scrub_content,
    }
}

/// What other nodes ask of this one.
fn blob_server(
    registry: &Arc<Registry>,
    blobs: Arc<dyn BlobStore>,
    clients: &Clients,
    work: &Shutdown,
) -> BlobServer {
    let owner = registry.clone();
    let uploads: UploadHandler = Arc::new(move |request| {
        let owner = owner.clone();
        Box::pin(async move { owner.serve_upload(request).await })
    });
    let options = ServerOptions::default();
    let server = BlobServer::new(blobs, uploads, options, clients.clone(), work.clone());
    server.report_damage_to(Arc::new(damage_reporter(registry)));
    server
}

/// Returns a callback that asks the registry to verify this node's copy of a blob, and to replace it if it is damaged.
fn damage_reporter(registry: &Arc<Registry>) -> impl Fn(oci::Digest) + Send + Sync + use<> {
    let registry = Arc::downgrade(registry);
    move |digest| {
        if let Some(registry) = registry.upgrade() {
            drop(registry.suspect_copy(digest));
        }
    }
}

fn replication_options(config: &Config) -> ReplicationOptions {
    let raw = &config.raw;
    ReplicationOptions {
        cache_max_bytes: raw.storage.cache_max_bytes,
        copies_timeout: Duration::from_millis(raw.replication.copies_timeout_ms),
        repair_bytes_per_second: raw.repair.bytes_per_second,
        repair_busy_bytes_per_second: raw.repair.busy_bytes_per_second,
        rebalance_bytes_per_second: raw.repair.rebalance_bytes_per_second,
        is_busy_rate_set: config.is_set("repair.busy_bytes_per_second"),
        is_rebalance_rate_set: config.is_set("repair.rebalance_bytes_per_second"),
        ..ReplicationOptions::default()
    }
}

fn read_options(config: &Config) -> ReadOptions {
    let section = &config.raw.registry;
    ReadOptions {
        level: match section.read_level {
            config::ReadLevel::Linearizable => ReadLevel::Linearizable,
            config::ReadLevel::Bounded => ReadLevel::Bounded,
            config::ReadLevel::Local => ReadLevel::Local,
            config::ReadLevel::Available => ReadLevel::Available,
            config::ReadLevel::Tags => ReadLevel::Tags,
        },
        bounds: Bounds {
            age: Duration::from_millis(section.bounded_ms),
            entries: section.bounded_entries,
        },
        available_age: Some(Duration::from_millis(section.available_max_age_ms))
            .filter(|age| !age.is_zero()),
        confirm_interval: Some(CONFIRM_INTERVAL),
        allows_weaker: section.weaker_reads,
    }
}

fn registry_options(config: &Config) -> RegistryOptions {
    let raw = &config.raw;
    RegistryOptions {
        manifest_max_bytes: raw.limits.manifest_max_bytes,
        page_max: raw.limits.page_max,
        list_cache_bytes: raw.limits.list_cache_bytes,
        request_memory_bytes: raw.limits.request_memory_bytes,
        upload_memory_bytes: MemoryLimit::current().pool_bytes(),
        upload_ttl_ms: raw.registry.upload_ttl_ms,
        copies_timeout: Duration::from_millis(raw.replication.copies_timeout_ms),
        deletes_enabled: raw.registry.deletes_enabled,
        read_only: raw.registry.read_only,
        sparse_indexes: raw.registry.sparse_indexes,
        reads: read_options(config),
        offline_reads: Duration::from_millis(raw.registry.offline_reads_ms),
        uploads_max: raw.limits.uploads_max,
        upload_max_bytes: Some(raw.limits.blob_max_bytes).filter(|bytes| *bytes > 0),
        gc: config.gc.clone(),
        heal: registry::HealOptions {
            is_scrub_rate_set: config.is_set("scrub.bytes_per_second"),
            ..config.heal.clone()
        },
        prefetch: config.prefetch.clone(),
    }
}
