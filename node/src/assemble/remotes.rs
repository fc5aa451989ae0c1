//! Starts the services that build on the registry: the pull-through cache, sync rules, policies, and the import from
//! Docker's registry.

use std::sync::Arc;

use consensus::RaftNode;
use mirror::cache::{Cache, OwnNames, Parts};
use mirror::{Connector, Local};
use policy::Policies;
use runtime::Shutdown;
use tls::CertificateSource;
use trust::Dialer;

use crate::assemble::StartupError;
use crate::assemble::floors::Upper;
use crate::assemble::security::Security;
use crate::config::Config;
use crate::grpc::MirrorPeers;
use crate::http::Pending;
use crate::services::takeover::Takeover;

pub(crate) struct Remotes {
    pub(crate) cache: Arc<Cache>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) pending: Pending,
}

pub(crate) fn start(
    config: &Config,
    raft: &Arc<RaftNode>,
    upper: &Upper,
    security: &Security,
    dialer: &Dialer,
    work: &Shutdown,
) -> Result<Remotes, StartupError> {
    let (raw, registry) = (&config.raw, &upper.registry);
    let parts = Parts {
        log: raft.clone(),
        registry: registry.clone(),
        peers: Arc::new(MirrorPeers::new(
            upper.peers.clone(),
            upper.directory.clone(),
            dialer.clone(),
        )),
        connector: Connector {
            vault: security.access.vault().clone(),
            credential_helpers: raw.mirror.helpers()?,
            manifest_max_bytes: usize::try_from(raw.limits.manifest_max_bytes)
                .unwrap_or(usize::MAX),
        },
        configured: raw.mirror.upstream()?,
        spool_directory: raw.node.data_dir.clone(),
        own_names: own_names(config),
    };
    let cache = Cache::start(parts, work);
    mirror::sync::start(raft.clone(), registry.clone(), cache.clone(), work);
    let local = Local {
        log: raft.clone(),
        registry: registry.clone(),
        subject: String::new(),
    };
    let policies = Policies::start(
        local,
        cache.clone(),
        crate::config::policy::options(raw)?,
        work,
    );
    let takeover = Takeover {
        config,
        raft,
        registry,
        admin: &security.admin,
        bucket: upper.bucket.as_ref(),
    };
    Ok(Remotes {
        cache,
        policies,
        pending: takeover.start(work)?,
    })
}

/// Returns the host names and the recommended URL of this registry. Each name is listed with and without the node's
/// port, because a load balancer may listen on that port or on 443.
fn own_names(config: &Config) -> OwnNames {
    let url = config.origin();
    let port = config.http_advertise.rsplit(':').next().unwrap_or_default();
    let names = match config.tls.as_ref().map(|tls| &tls.certificate) {
        Some(CertificateSource::Cluster(hosts)) => hosts.clone(),
        Some(CertificateSource::Acme(acme)) => acme.domains.clone(),
        Some(CertificateSource::Files { .. }) | None => Vec::new(),
    };
    // Recommend a name that all nodes share, because it keeps working after this node is gone.
    let shared = names.iter().find(|name| {
        !name.starts_with('*') && *name != "localhost" && name.parse::<std::net::IpAddr>().is_err()
    });
    let recommended = match shared.filter(|_| config.raw.http.external_url.is_empty()) {
        Some(name) if port == "443" => format!("https://{name}"),
        Some(name) => format!("https://{name}:{port}"),
        None => url.clone(),
    };
    let names = names
        .iter()
        .flat_map(|name| [name.clone(), format!("{name}:{port}")]);
    let hosts = names.chain(
        url.split('/')
            .nth(2)
            .map(|host| host.trim_end_matches(":443").to_owned()),
    );
    OwnNames {
        hosts: hosts.map(|host| host.to_lowercase()).collect(),
        url: recommended,
    }
}
