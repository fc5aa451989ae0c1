//! Configuration: every key, its default, and what makes it valid.
//!
//! Defaults < settings of Docker's registry < TOML file < environment (`ARGOSY__SECTION__KEY`) < flags. A [`Config`] that exists is valid.
//!
//! This crate must not know listeners or a running node.

mod auth;
mod backup;
mod bucket;
mod check;
mod cluster;
pub mod compared;
mod distribution;
mod edge;
mod enroll;
mod error;
mod exposure;
mod gc;
pub mod harmless;
mod heal;
mod limits;
mod load;
pub mod log_filter;
mod mirror;
mod notifications;
pub mod policy;
mod sections;
pub mod shared;
mod telemetry;
#[cfg(test)]
mod tests;
mod tls;
mod values;
mod web;

pub use self::backup::BackupSection;
pub use self::bucket::BucketSection;
pub use self::mirror::MirrorSection;
pub use self::policy::{RetentionSection, ScanSection};
pub use self::tls::{AcmeChallenge, AcmeSection, TlsSection};
pub use auth::{AuthSection, Challenge, LdapSection, TokenServerSection};
pub use edge::EdgeSection;
pub use enroll::KubernetesSection;
pub use error::ConfigError;
pub use exposure::Open;
pub use gc::{GcSection, Untagged};
pub use heal::{RepairSection, ScrubSection};
pub use limits::LimitsSection;
pub use load::{Loaded, Source, load, load_with_distribution};
pub use notifications::{Endpoint, NotificationsSection};
pub use sections::{
    BlobDuty, ClusterSection, GrpcSection, HttpSection, Member, NodeSection, RaftSection,
    RawConfig, ReadLevel, RegistrySection, ReplicationSection, StorageSection,
};
pub use telemetry::{AccessLog, LogFormat, TelemetrySection};
pub use values::Secret;
pub use web::{OidcSection, UiSection};

use metadata::profile::NodeProfile;

/// A validated configuration. Only [`load`] and [`Config::try_from`] can build this type.
#[derive(Clone, Debug)]
pub struct Config {
    /// The values of all configuration keys, with defaults filled in.
    pub raw: RawConfig,
    /// The `[gc]` section, converted to the registry's garbage collection options.
    pub gc: registry::GcOptions,
    /// The replication factor (R): the number of copies that the cluster eventually keeps of each blob.
    pub copies: u32,
    /// The number of copies (W) that must be durable before a push is acknowledged.
    pub write_copies: u32,
    /// The `[repair]` and `[scrub]` sections, converted to the registry's options.
    pub heal: registry::HealOptions,
    /// The `[edge]` section, converted to the registry's prefetch options.
    pub prefetch: registry::PrefetchOptions,
    /// The HTTPS options from the `[tls]` and `[acme]` sections, or `None` if the node serves plain HTTP.
    pub tls: Option<::tls::TlsOptions>,
    /// The options for authenticating clients, including login sources such as LDAP or an htpasswd file.
    pub access: access::AccessOptions,
    /// The `[retention]` and `[scan]` sections, converted to the policies' options.
    pub policy: ::policy::Options,
    /// The address ranges of trusted proxies, parsed from `http.trusted_proxies`.
    pub trusted_proxies: Vec<ipnet::IpNet>,
    /// The HTTP address that this node advertises to other nodes and to clients.
    pub http_advertise: String,
    /// The gRPC address that this node advertises to other nodes.
    pub grpc_advertise: String,
    /// The gRPC addresses of the other nodes in `cluster.members`.
    pub seeds: Vec<String>,
    /// True if the node runs as part of `argosy init --restore`. The node then changes nothing outside its data
    /// directory, except for the bucket's lease.
    pub is_secluded: bool,
    /// The keys that a file, a variable or a flag has set, as `section.key`.
    pub given_keys: std::collections::BTreeSet<String>,
    /// True if the node runs in one of Argosy's container images.
    pub is_in_image: bool,
    /// The warnings about exposed secrets. Each continues a sentence that begins with the node's name.
    pub warnings: Vec<String>,
    /// The secret keys that are set in a file, each with that file.
    pub secret_files: Vec<(&'static str, std::path::PathBuf)>,
}

impl Config {
    /// Returns true if the operator has set `section.key`, even if the value equals the default. Some defaults adapt to
    /// the node's load or size, whereas a configured value is a fixed limit.
    pub fn is_set(&self, key: &str) -> bool {
        self.given_keys.contains(key)
    }

    fn note_chosen_claim(&mut self) {
        let is_chosen = self.is_set("oidc.user_claim");
        if let Some(sso) = &mut self.access.sso {
            sso.is_user_claim_chosen = is_chosen;
        }
    }

    /// Returns true if the node runs in a pod of a StatefulSet, as it does with the Helm chart.
    pub fn is_pod(&self) -> bool {
        !self.raw.kubernetes.stateful_set.is_empty()
    }

    /// Returns the scheme and host at which clients reach the registry. The result is `http.external_url` if that is
    /// set, and this node's advertised HTTP address otherwise.
    pub fn origin(&self) -> String {
        match self.raw.http.external_url.trim_end_matches('/') {
            "" if self.tls.is_some() => format!("https://{}", self.http_advertise),
            "" => format!("http://{}", self.http_advertise),
            origin => origin.to_owned(),
        }
    }

    /// Returns the profile that this node reports to the other nodes, with its region, zone and capacity, for example.
    pub fn profile(&self) -> NodeProfile {
        let node = &self.raw.node;
        NodeProfile {
            region: node.region.clone(),
            zone: node.zone.clone(),
            blobs: match node.blobs {
                BlobDuty::Hold => metadata::profile::BlobDuty::Hold,
                BlobDuty::Cache => metadata::profile::BlobDuty::Cache,
                BlobDuty::None => metadata::profile::BlobDuty::None,
            },
            feature_level: storage::failpoints::feature_level(metadata::profile::FEATURE_LEVEL),
            capacity_bytes: node.capacity_bytes,
        }
    }
}
