//! The keys, section by section. `deploy/config.example.toml` shows each of them; a test holds the two together.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::auth::{AuthSection, LdapSection, TokenServerSection};
use super::edge::EdgeSection;
use super::gc::GcSection;
use super::heal::{RepairSection, ScrubSection};
use super::limits::LimitsSection;
use super::tls::{AcmeSection, TlsSection};
use super::values;

/// The file as written, defaults filled in.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RawConfig {
    /// This node.
    pub node: NodeSection,
    /// The front that clients speak to.
    pub http: HttpSection,
    /// TLS for clients.
    pub tls: TlsSection,
    /// Certificates from an ACME CA.
    pub acme: AcmeSection,
    /// Logins.
    pub auth: AuthSection,
    /// Users in a directory.
    pub ldap: LdapSection,
    /// Single sign-on.
    pub oidc: super::web::OidcSection,
    /// The web UI.
    pub ui: super::web::UiSection,
    /// Tokens from another server.
    pub token_server: TokenServerSection,
    /// The services that other nodes and `clusterctl` speak to.
    pub grpc: GrpcSection,
    /// Who belongs to the cluster when it starts for the first time.
    pub cluster: ClusterSection,
    /// The StatefulSet that runs this node.
    pub kubernetes: super::enroll::KubernetesSection,
    /// Consensus.
    pub raft: RaftSection,
    /// Disk.
    pub storage: StorageSection,
    /// Object storage.
    pub bucket: super::bucket::BucketSection,
    /// Other registries.
    pub mirror: super::mirror::MirrorSection,
    /// When retention rules run.
    pub retention: super::policy::RetentionSection,
    /// The vulnerability scanner.
    pub scan: super::policy::ScanSection,
    /// Scheduled backups.
    pub backup: super::backup::BackupSection,
    /// Webhooks.
    pub notifications: super::notifications::NotificationsSection,
    /// Copies of blobs.
    pub replication: ReplicationSection,
    /// Missing copies, and copies too many.
    pub repair: RepairSection,
    /// Reading stored bytes again.
    pub scrub: ScrubSection,
    /// What an edge fetches before it is asked for.
    pub edge: EdgeSection,
    /// What the registry allows.
    pub registry: RegistrySection,
    /// Garbage collection.
    pub gc: GcSection,
    /// Bounds.
    pub limits: LimitsSection,
    /// Logs, metrics and traces.
    pub telemetry: super::telemetry::TelemetrySection,
}

/// `[node]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSection {
    /// Number of this node in its cluster, from 1. Never give a number to another disk.
    pub id: u64,
    /// The name of a StatefulSet's pod, instead of `id`: the node ID is its ordinal plus one.
    pub pod_name: String,
    /// Everything this node stores.
    pub data_dir: PathBuf,
    /// Where it stands; empty: in no region.
    pub region: String,
    /// What fails together with it; empty: nothing.
    pub zone: String,
    /// What it does with blobs.
    #[serde(deserialize_with = "values::choice")]
    pub blobs: BlobDuty,
    /// Its share of the copies; 0: the size of the file system.
    #[serde(deserialize_with = "values::bytes")]
    pub capacity_bytes: u64,
}

/// What a node does with blobs, as it is written in a configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BlobDuty {
    /// It holds copies that count.
    #[default]
    Hold,
    /// An edge.
    Cache,
    /// A witness.
    None,
}

impl Default for NodeSection {
    fn default() -> Self {
        NodeSection {
            id: 1,
            pod_name: String::new(),
            data_dir: PathBuf::from("argosy-data"),
            region: String::new(),
            zone: String::new(),
            blobs: BlobDuty::Hold,
            capacity_bytes: 0,
        }
    }
}

/// `[http]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpSection {
    /// Address and port to listen on.
    #[serde(deserialize_with = "values::listen")]
    pub listen: String,
    /// `host:port` told to others; empty: the listen address, and when that is 0.0.0.0 the host of the gRPC address.
    pub advertise: String,
    /// Send complete URLs in `Location`, built from the request's `Host` and forwarding headers.
    #[serde(deserialize_with = "values::flag")]
    pub absolute_urls: bool,
    /// Send complete URLs under this scheme and host instead; empty: none.
    pub external_url: String,
    /// Also serve `/v2/` under this path; empty: none.
    pub prefix: String,
    /// Addresses or CIDR ranges of proxies whose `X-Forwarded-For` names the client.
    #[serde(deserialize_with = "values::list")]
    pub trusted_proxies: Vec<String>,
    /// Also accept the PROXY protocol from them.
    #[serde(deserialize_with = "values::flag")]
    pub proxy_protocol: bool,
    /// Origins whose pages may call `/v2/` and `/api/`, or `*`.
    #[serde(deserialize_with = "values::list")]
    pub cors_origins: Vec<String>,
    /// The clients that the node serves while authentication is off.
    pub open: super::Open,
}

impl Default for HttpSection {
    fn default() -> Self {
        HttpSection {
            listen: "0.0.0.0:5000".into(),
            advertise: String::new(),
            absolute_urls: false,
            external_url: String::new(),
            prefix: String::new(),
            trusted_proxies: Vec::new(),
            proxy_protocol: false,
            cors_origins: Vec::new(),
            open: super::Open::No,
        }
    }
}

/// `[grpc]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct GrpcSection {
    /// Address and port to listen on.
    #[serde(deserialize_with = "values::listen")]
    pub listen: String,
    /// `host:port` told to other nodes; empty: the listen address, and when that is 0.0.0.0 the one in `cluster.members`. A
    /// node that listens on 0.0.0.0 and waits to be added has to say it here.
    pub advertise: String,
    /// A Unix socket by which root and the node's user run `clusterctl` without naming secret or nodes; empty: none.
    pub socket_file: PathBuf,
    /// Certificates of an authority of the operator's own, instead of the secret of the cluster. PEM, as the two below.
    pub authorities_file: PathBuf,
    /// This node's certificate, for `node-<id>.argosy` and `node.argosy`.
    pub certificate_file: PathBuf,
    /// Its key.
    pub key_file: PathBuf,
}

impl Default for GrpcSection {
    fn default() -> Self {
        GrpcSection {
            listen: "127.0.0.1:5100".into(),
            advertise: String::new(),
            socket_file: PathBuf::new(),
            authorities_file: PathBuf::new(),
            certificate_file: PathBuf::new(),
            key_file: PathBuf::new(),
        }
    }
}

/// `[cluster]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    /// The first members. Empty: this node is a cluster of one. Once the cluster exists, only the addresses count:
    /// this node reaches the others there, whatever they advertise.
    #[serde(deserialize_with = "values::list")]
    pub members: Vec<Member>,
    /// Wait for `clusterctl init` (or for being added) instead of starting the cluster from `members`.
    #[serde(deserialize_with = "values::flag")]
    pub wait_for_init: bool,
    /// The secret of the cluster, the same on every node. Empty: `secret` in the data directory, made at the first start
    /// of a node that is a cluster of one.
    pub secret_file: PathBuf,
    /// A token from `clusterctl member token`, given back for the secret at the first start of a node that then waits to
    /// be added.
    pub join_token_file: PathBuf,
    /// With an external CA: a file from `clusterctl certs new` that encrypts stored secrets, the same on every node.
    pub encryption_key_file: PathBuf,
    /// With an empty data directory, get a node ID from the cluster and join it.
    #[serde(deserialize_with = "values::flag")]
    pub enroll: bool,
    /// Where an enrolling node keeps its peers' addresses, outside the data directory.
    pub peers_file: PathBuf,
    /// Start without the cluster's stored settings, so that one which keeps nodes from running can be unset.
    #[serde(deserialize_with = "values::flag")]
    pub ignore_stored_settings: bool,
}

impl ClusterSection {
    /// Whether the node starts no cluster by itself.
    pub fn waits_to_be_added(&self) -> bool {
        self.wait_for_init
            || !self.join_token_file.as_os_str().is_empty()
            || (self.enroll && self.members.is_empty())
    }
}

/// One entry of `cluster.members`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its `node.id`.
    pub id: u64,
    /// Its gRPC address, `host:port`.
    pub grpc: String,
}

/// `ID=HOST:PORT`, as `clusterctl` takes it.
impl std::str::FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> Result<Member, String> {
        let member = text.split_once('=').and_then(|(id, grpc)| {
            let (id, grpc) = (id.trim().parse().ok()?, grpc.trim().to_owned());
            Some(Member { id, grpc })
        });
        member.ok_or_else(|| format!("expected ID=HOST:PORT, not {text:?}"))
    }
}

/// `[raft]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftSection {
    /// The leader is heard at least this often.
    #[serde(deserialize_with = "values::millis")]
    pub heartbeat_ms: u64,
    /// A follower that hears nothing for `election_max_ms`, and then for a random time from here …
    #[serde(deserialize_with = "values::millis")]
    pub election_min_ms: u64,
    /// … to here, calls an election.
    #[serde(deserialize_with = "values::millis")]
    pub election_max_ms: u64,
    /// Log entries between two state snapshots.
    pub snapshot_entries: u64,
    /// Log entries kept behind a snapshot, so that a short absence needs no snapshot.
    pub keep_entries: u64,
    /// Bytes of log entries after which older ones are dropped, however few they are.
    #[serde(deserialize_with = "values::bytes")]
    pub log_max_bytes: u64,
    /// A state that is sent to another node goes on where it broke off for so long; then both sides forget it.
    #[serde(deserialize_with = "values::millis")]
    pub snapshot_resume_ms: u64,
    /// A node whose applied index is further behind is not ready.
    pub ready_lag_entries: u64,
    /// A node whose log takes longer to sync is not ready and gives leadership away: its disk hangs.
    #[serde(deserialize_with = "values::millis")]
    pub sync_max_ms: u64,
    /// Between two ticks of log time, by which everything expires.
    #[serde(deserialize_with = "values::millis")]
    pub tick_ms: u64,
}

impl Default for RaftSection {
    fn default() -> Self {
        RaftSection {
            heartbeat_ms: 150,
            election_min_ms: 450,
            election_max_ms: 900,
            snapshot_entries: 20_000,
            keep_entries: 2_000,
            log_max_bytes: 1 << 30,
            snapshot_resume_ms: 300_000,
            ready_lag_entries: 1_000,
            sync_max_ms: 3_000,
            tick_ms: 10_000,
        }
    }
}

/// `[storage]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct StorageSection {
    /// Blobs up to this size live in the local index instead of a file each.
    #[serde(deserialize_with = "values::bytes")]
    pub inline_max_bytes: u64,
    /// Bytes of unfinished small uploads in memory, all together; beyond it they go to files.
    #[serde(deserialize_with = "values::bytes")]
    pub inline_memory_bytes: u64,
    /// Uploads bypass the page cache after this many bytes; 0: never.
    #[serde(deserialize_with = "values::bytes")]
    pub direct_io_after_bytes: u64,
    /// Uploads are refused when less space than this is free; 0: 256 MiB or 1 %, whichever is smaller.
    #[serde(deserialize_with = "values::bytes")]
    pub min_free_bytes: u64,
    /// Put aside in the Raft directory, and given up when the disk is full, so that deletes still work; 0: none.
    #[serde(deserialize_with = "values::bytes")]
    pub reserve_bytes: u64,
    /// How long the files of deleted blobs stay in the trash; 0: no trash.
    #[serde(deserialize_with = "values::period")]
    pub trash_ttl_ms: u64,
    /// Most that the trash holds.
    #[serde(deserialize_with = "values::bytes")]
    pub trash_max_bytes: u64,
    /// Most that damaged copies may take in quarantine.
    #[serde(deserialize_with = "values::bytes")]
    pub quarantine_max_bytes: u64,
    /// Most that an edge keeps of what was read or pushed through it.
    #[serde(deserialize_with = "values::bytes")]
    pub cache_max_bytes: u64,
    /// The storage of Docker's registry, imported once before the node serves: a directory, or `bucket`.
    pub import_from: String,
    /// Block cache of the replicated state. Unless this key is set, the cache grows with the state.
    #[serde(deserialize_with = "values::bytes")]
    pub state_cache_bytes: u64,
}

impl Default for StorageSection {
    fn default() -> Self {
        StorageSection {
            inline_max_bytes: 128 * 1024,
            inline_memory_bytes: 32 << 20,
            direct_io_after_bytes: 512 << 20,
            min_free_bytes: 0,
            reserve_bytes: 64 << 20,
            trash_ttl_ms: 24 * 3_600_000,
            trash_max_bytes: 16 << 30,
            quarantine_max_bytes: 16 << 30,
            cache_max_bytes: 64 << 30,
            import_from: String::new(),
            state_cache_bytes: 16 << 20,
        }
    }
}

/// `[replication]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicationSection {
    /// R, copies a blob converges to; 0: min(3, voters), following the cluster as it grows.
    pub copies: u32,
    /// W, copies that must be durable before a push is acknowledged; 0: one more than the losses that
    /// consensus survives.
    pub write_copies: u32,
    /// Accept a W that does not survive the losses that consensus survives.
    #[serde(deserialize_with = "values::flag")]
    pub allow_weak_durability: bool,
    /// How long a push waits for W copies.
    #[serde(deserialize_with = "values::millis")]
    pub copies_timeout_ms: u64,
    /// For further connections on long, fast links; 0: none.
    #[serde(deserialize_with = "values::bytes")]
    pub stripe_memory_bytes: u64,
}

impl Default for ReplicationSection {
    fn default() -> Self {
        ReplicationSection {
            copies: 0,
            write_copies: 0,
            allow_weak_durability: false,
            copies_timeout_ms: 30_000,
            stripe_memory_bytes: striping::Budget::DEFAULT_BYTES,
        }
    }
}

/// `[registry]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RegistrySection {
    /// Whether tags, manifests and blobs can be deleted; otherwise 405.
    #[serde(deserialize_with = "values::flag")]
    pub deletes_enabled: bool,
    /// Refuse every push and delete with 405. Of a whole cluster when every node has it.
    #[serde(deserialize_with = "values::flag")]
    pub read_only: bool,
    /// Accept an index whose manifests are not all in the repository.
    #[serde(deserialize_with = "values::flag")]
    pub sparse_indexes: bool,
    /// How new answers to reads are, where the request does not say: `linearizable`, `available`, `bounded` or `local`.
    #[serde(deserialize_with = "values::choice")]
    pub read_level: ReadLevel,
    /// `bounded`: everything acknowledged until this long before the answer is in it.
    #[serde(deserialize_with = "values::millis")]
    pub bounded_ms: u64,
    /// `bounded`: at most so many entries that this node knows of are missing in it.
    pub bounded_entries: u64,
    /// `available`: the oldest state that is served without a quorum; 0: any.
    #[serde(deserialize_with = "values::millis")]
    pub available_max_age_ms: u64,
    /// Whether a request may ask for a weaker level, or wider bounds, than configured.
    #[serde(deserialize_with = "values::flag")]
    pub weaker_reads: bool,
    /// Blobs are served without a quorum for this long after the last answer of one; 0: not at all.
    #[serde(deserialize_with = "values::millis")]
    pub offline_reads_ms: u64,
    /// An upload session without bytes for this long (log time) is dropped.
    #[serde(deserialize_with = "values::period")]
    pub upload_ttl_ms: u64,
    /// Announced as `OCI-Chunk-Min-Length`; 0: not announced. Smaller chunks are accepted all the same.
    #[serde(deserialize_with = "values::bytes")]
    pub chunk_min_bytes: u64,
}

impl Default for RegistrySection {
    fn default() -> Self {
        RegistrySection {
            deletes_enabled: true,
            read_only: false,
            sparse_indexes: false,
            read_level: ReadLevel::Linearizable,
            bounded_ms: 10_000,
            bounded_entries: 1_000,
            available_max_age_ms: 0,
            weaker_reads: true,
            offline_reads_ms: 30_000,
            upload_ttl_ms: 3_600_000,
            chunk_min_bytes: 0,
        }
    }
}

/// Values of `registry.read_level`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadLevel {
    /// Everything acknowledged before is in the answer.
    Linearizable,
    /// The answer is at most `bounded_ms` and `bounded_entries` behind.
    Bounded,
    /// What this node has.
    Local,
    /// `Linearizable` while a quorum responds, and `Local` while none does.
    Available,
    /// `Available`, but `Bounded` for content that its digest names.
    Tags,
}
