//! Assembles the gRPC services and the HTTP server.

use std::sync::Arc;
use std::time::Duration;

use admin::airgap::Snapshots;
use admin::catalog::Catalog;
use admin::cluster::Cluster;
use admin::gc::GarbageCollection;
use consensus::RaftNode;
use futures::future::OptionFuture;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use registry::{MemoryBudget, Registry};
use replication::server::BlobServer;
use rpc::{BackupFront, HealFront, PlacementFront, WebCalls};
use runtime::{Clients, MemoryLimit, Shutdown};
use storage::blob::BlobStore;
use tokio_util::sync::CancellationToken;
use trust::Dialer;

use crate::assemble::security::Security;
use crate::config::Config;
use crate::grpc::operator::AdminParts;
use crate::grpc::operator::diagnostics::Reporter;
use crate::grpc::{self, Services, Tokens};
use crate::health::checks::Checks;
use crate::health::disks::Disks;
use crate::host::certificates::Keeper;
use crate::host::{descriptors, memory};
use crate::http::{
    self, Front, FrontOptions, HttpListener, HttpServer, Https, Locations, Probes, ServeOptions,
    Site, WebServices,
};
use crate::membership::discovery;
use crate::metrics::{Collector, LastCheck};

/// The maximum number of connections to the metrics port.
const SCRAPERS_MAX: usize = 64;

pub(crate) struct Listeners {
    pub(crate) main: Box<dyn HttpListener>,
    pub(crate) metrics: Option<Box<dyn HttpListener>>,
}

/// The node components from which the gRPC and HTTP services are built.
pub(crate) struct Parts<'a> {
    pub(crate) config: &'a Config,
    pub(crate) raft: &'a Arc<RaftNode>,
    pub(crate) registry: &'a Arc<Registry>,
    pub(crate) blobs: &'a Arc<dyn BlobStore>,
    pub(crate) security: &'a Security,
    pub(crate) keeper: &'a Keeper,
    pub(crate) membership: &'a crate::membership::Membership,
    pub(crate) bucket: &'a Option<Arc<crate::recovery::journal::restore::Restorer>>,
    pub(crate) remotes: &'a crate::assemble::remotes::Remotes,
    pub(crate) requests: admin::cluster::requests::RecentRequests,
    pub(crate) monitor: &'a Arc<crate::health::monitor::Monitor>,
    pub(crate) proxies: http::Proxies,
    pub(crate) health: Arc<LastCheck>,
}

pub(crate) fn proxies(config: &Config) -> http::Proxies {
    let trusted = config
        .raw
        .http
        .proxy_protocol
        .then_some(&config.trusted_proxies);
    http::Proxies::new(trusted.cloned().unwrap_or_default())
}

/// Returns the size of the StatefulSet, or zero outside Kubernetes. It counts this pod and the `seeds`, which are
/// the other configured members, because `identify` clears `cluster.members` on a pod that has just enrolled.
fn pods(config: &Config) -> usize {
    if config.is_pod() {
        config.seeds.len() + 1
    } else {
        0
    }
}

impl Parts<'_> {
    fn checks(&self) -> Checks {
        let raft = &self.config.raw.raft;
        Checks {
            raft_timeouts: format!(
                "heartbeat_ms {}, election_min_ms {}, election_max_ms {}",
                raft.heartbeat_ms, raft.election_min_ms, raft.election_max_ms
            ),
            raft: self.raft.clone(),
            admin: self.security.admin.clone(),
            autopilot: self.membership.autopilot.clone(),
            finding: self.membership.finding.clone(),
            access: self.security.access.clone(),
            registry: self.registry.clone(),
            tls: self.security.tls.clone(),
            disks: self.disks(),
            monitor: self.monitor.clone(),
            pods: pods(self.config),
            grpc_address: self.config.grpc_advertise.clone(),
            grpc_listen: self.config.raw.grpc.listen.clone(),
            proxies: self.proxies.clone(),
            refused: (!self.config.is_set("http.open")).then(|| self.security.refused.clone()),
            has_certificate_file: !self.config.raw.tls.certificate_file.as_os_str().is_empty(),
            credentials: self.keeper.credentials().clone(),
            compared_settings: crate::config::compared::of(&self.config.raw),
            tls_hosts: self.config.raw.tls.host_list(),
            config_warnings: (self.remotes.name_warning.clone().into_iter())
                .chain(memory::warning(self.config, MemoryLimit::current()))
                .chain(self.config.warnings.clone())
                .collect(),
            live: self.security.live.clone(),
            pending: self.remotes.pending.clone(),
        }
    }

    fn disks(&self) -> Disks {
        Disks {
            blobs: self.blobs.clone(),
            registry: self.registry.clone(),
            raft_directory: self.config.raw.node.data_dir.join("raft"),
        }
    }

    pub(crate) fn collector(&self, work: &Shutdown) -> Collector {
        Collector {
            work: work.clone(),
            raft: self.raft.clone(),
            registry: self.registry.clone(),
            checks: self.checks(),
            disks: self.disks(),
            credentials: self.keeper.credentials().clone(),
            tls: self.security.tls.clone(),
            health: self.health.clone(),
        }
    }
}

/// Builds this node's gRPC and web services. Long-running reads are cancelled when `work` shuts down.
pub(crate) fn services(
    parts: &Parts<'_>,
    blob_server: BlobServer,
    work: &Shutdown,
) -> (Services, (WebServices, WebCalls)) {
    let (config, raft, registry) = (parts.config, parts.raft, parts.registry);
    let keeper = parts.keeper;
    let dialer = Dialer::live(keeper.credentials());
    let clock = parts.security.access.clock().clone();
    let tokens = Tokens::with_clock(raft.clone(), keeper.credentials().clone(), clock);
    let nodes = AdminParts {
        raft: raft.clone(),
        blobs: parts.blobs.clone(),
        tokens: tokens.clone(),
        dialer: dialer.clone(),
        registry: registry.clone(),
        keeper: keeper.clone(),
        http_address: config.http_advertise.clone(),
        grpc_address: config.grpc_advertise.clone(),
        checks: parts.checks(),
        autopilot: parts.membership.autopilot.clone(),
        own_settings: Arc::new(config.raw.clone()),
        reporter: Reporter {
            harmless: crate::config::harmless::Harmless::of(&config.raw),
            collector: parts.collector(work),
            requests: parts.requests.clone(),
        },
        stop: work.token(),
    };
    let (admin, cache) = (&parts.security.admin, &parts.remotes.cache);
    let shared = Arc::new(admin_services(parts, &nodes, work));
    let region = config.raw.node.region.clone();
    let authority = parts.security.authority_fingerprint();
    let backup = BackupFront::new(admin.clone(), registry.clone(), raft.clone());
    let adapters = rpc::Adapters {
        services: shared.clone(),
        members: nodes.members(),
        registry: registry.clone(),
        cache: cache.clone(),
        heal: HealFront::new(NodeId(config.raw.node.id), registry.clone()),
        placement: PlacementFront::new(registry.clone()),
        backup: backup.with_node(region, authority),
        others: grpc::operator::handlers(&nodes, &shared, parts.bucket.clone()),
    };
    let (calls, streams) = adapters.build();
    let web = WebServices {
        has_ui: config.raw.ui.enabled,
        stop: CancellationToken::new(),
        access: parts.security.access.clone(),
        services: shared,
    };
    let services = Services {
        raft: raft.clone(),
        blobs: blob_server,
        join: tokens,
        administration: admin.clone(),
        calls: calls.clone(),
        streams,
        dialer,
        cache: cache.clone(),
    };
    (services, (web, WebCalls::new(calls, nodes.members())))
}

fn admin_services(parts: &Parts<'_>, nodes: &AdminParts, work: &Shutdown) -> admin::Services {
    let registry = parts.registry;
    let (admin, cache) = (&parts.security.admin, &parts.remotes.cache);
    let policies = parts.remotes.policies.clone();
    let governance = admin::Governance::new(
        admin.clone(),
        registry.clone(),
        cache.clone(),
        policies.clone(),
    );
    let services = admin::Services {
        admin: admin.clone(),
        catalog: Catalog::new(admin.clone(), registry.clone())
            .with_policies(policies.clone())
            .with_cache(cache.clone())
            .with_nodes(Arc::new(nodes.clone())),
        remotes: admin::Remotes::new(admin.clone(), cache.clone()),
        cluster: Cluster::new(Arc::new(nodes.clone())),
        gc: GarbageCollection::new(admin.clone(), registry.clone(), Arc::new(nodes.clone())),
        snapshots: Snapshots::new(admin.clone(), registry.clone()).with_cache(cache.clone()),
        governance,
    };
    services
        .catalog
        .start_jobs(Arc::new(nodes.clone()), policies);
    work.background(
        "check health for scrapes",
        parts.health.clone().run(services.cluster.clone()),
    );
    services
}

/// Returns a future that runs the HTTP server until `web.stop` is cancelled.
pub(crate) fn serve_http(
    parts: &Parts<'_>,
    listeners: Listeners,
    probes: Probes,
    (web, calls): (WebServices, WebCalls),
    clients: Clients,
) -> impl Future<Output = ()> + Send + use<> {
    let (config, security, stop) = (parts.config, parts.security, web.stop.clone());
    let finding = parts.membership.finding.clone();
    let gate = Some(security.gate(config, Box::new(move || discovery::expulsion(&finding))));
    let front = Front::with_parts(
        parts.registry.clone(),
        front_options(config),
        probes,
        clients,
        gate,
    );
    let remotes = parts.remotes;
    front.attach(
        remotes.cache.clone(),
        remotes.policies.clone(),
        remotes.pending.clone(),
    );
    front.record_in(
        parts.requests.clone(),
        parts.monitor.outcomes.clone(),
        parts.raft.node_id(),
    );
    let https = security.tls.clone().map(|tls| Https {
        plain: front.clone().plain_router(tls.clone()),
        tls,
    });
    let options = serve_options(config);
    let site = Site {
        serves_metrics: listeners.metrics.is_none(),
        cors_origins: config.raw.http.cors_origins.clone(),
        web: Some((web, calls)),
        prefix: config.raw.http.prefix.clone(),
    };
    let metrics = listeners.metrics.map(|listener| {
        let options = ServeOptions {
            connections_max: SCRAPERS_MAX,
            read_buffers_bytes: 0,
            ..options
        };
        listener.serve(HttpServer::plain(
            front.clone().metrics_router(),
            options,
            stop.clone(),
        ))
    });
    let main = listeners.main.serve(HttpServer {
        routes: http::Routes::of(front, site),
        proxies: parts.proxies.clone(),
        https,
        options,
        stop,
    });
    async move {
        tokio::join!(main, OptionFuture::from(metrics));
    }
}

fn front_options(config: &Config) -> FrontOptions {
    let raw = &config.raw;
    let locations = match raw.http.external_url.trim_end_matches('/') {
        "" if raw.http.absolute_urls => Locations::OfRequest,
        "" => Locations::Relative,
        origin => Locations::External(origin.to_owned()),
    };
    FrontOptions {
        page_max: raw.limits.page_max,
        header_max_bytes: raw.limits.header_max_bytes,
        request_deadline: Duration::from_millis(raw.limits.request_deadline_ms),
        body_idle: Duration::from_millis(raw.limits.body_idle_ms),
        chunk_min_bytes: raw.registry.chunk_min_bytes,
        locations,
    }
}

pub(crate) fn serve_options(config: &Config) -> ServeOptions {
    let limits = &config.raw.limits;
    ServeOptions {
        connections_max: descriptors::connections_max(limits.connections_max, descriptors::limit()),
        read_buffers_bytes: MemoryBudget::read_buffer_bytes(limits.request_memory_bytes),
        multiplexing_bytes: MemoryLimit::current().pool_bytes(),
        header_max_bytes: limits.header_max_bytes,
        header_timeout: Duration::from_millis(limits.header_timeout_ms),
        drain: Duration::from_millis(limits.drain_ms),
    }
}

#[cfg(test)]
mod tests {
    use storage::layout::assigned;

    use super::*;
    use crate::assemble::enroll::identify;

    #[test]
    fn a_pod_that_has_just_enrolled_knows_how_many_pods_there_are() {
        let directory = tempfile::tempdir().unwrap();
        let [file, secret, data] =
            ["argosy.toml", "secret", "data"].map(|name| directory.path().join(name));
        let text = format!(
            r#"
            node = {{ pod_name = "argosy-1", data_dir = {data:?} }}
            kubernetes.stateful_set = "argosy"
            grpc.advertise = "b:1"
            [cluster]
            enroll = true
            secret_file = {secret:?}
            members = [{{ id = 1, grpc = "a:1" }}, {{ id = 2, grpc = "b:1" }}, {{ id = 3, grpc = "c:1" }}]
            "#
        );
        std::fs::write(&file, text).unwrap();
        let mut config = crate::config::load(Some(&file), [], &[]).unwrap().config;
        assigned::create(&data, NodeId(1001), false).unwrap();
        assert!(identify(&mut config).unwrap());
        assert_eq!((config.raw.node.id, pods(&config)), (1001, 3));
    }
}
