//! Starts the services that build on the registry: the pull-through cache, sync rules, policies, and the import from
//! Docker's registry.

use std::sync::Arc;

use consensus::RaftNode;
use mirror::Connector;
use mirror::cache::{Cache, Parts};
use policy::Policies;
use registry::content::Local;
use runtime::Shutdown;
use trust::Dialer;

use crate::assemble::StartupError;
use crate::assemble::floors::Upper;
use crate::assemble::names;
use crate::assemble::security::Security;
use crate::config::Config;
use crate::grpc::MirrorPeers;
use crate::http::Pending;
use crate::recovery::takeover::Takeover;

pub(crate) struct Remotes {
    pub(crate) cache: Arc<Cache>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) pending: Pending,
    /// The warning that `clusterctl health` shows if this node cannot determine the registry's host name.
    pub(crate) name_warning: Option<String>,
}

pub(crate) fn start(
    config: &Config,
    raft: &Arc<RaftNode>,
    upper: &Upper,
    security: &Security,
    dialer: &Dialer,
    work: &Shutdown,
) -> Result<Remotes, StartupError> {
    let (raw, live, registry) = (&config.raw, &security.live, &upper.registry);
    let (own_names, name_warning) = names::of(config);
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
            manifest_max_bytes: live.map(|config| {
                usize::try_from(config.raw.limits.manifest_max_bytes).unwrap_or(usize::MAX)
            }),
        },
        configured: live.map(|config| config.raw.mirror.upstream().unwrap_or_default()),
        spool_directory: raw.node.data_dir.clone(),
        own_names,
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
        live.map(|config| config.policy.clone()),
        work,
    );
    let takeover = Takeover {
        config,
        raft,
        registry,
        admin: &security.admin,
        live,
        settings: &security.settings,
        bucket: upper.bucket.as_ref(),
    };
    Ok(Remotes {
        cache,
        policies,
        name_warning,
        pending: takeover.start(work)?,
    })
}
