//! Assembles what deals with other registries: the pull-through cache, sync rules and the takeover.

use std::sync::Arc;

use consensus::RaftNode;
use mirror::Connector;
use mirror::cache::{Cache, Parts};
use runtime::Shutdown;
use trust::Dialer;

use crate::assemble::StartupError;
use crate::config::Config;
use crate::floors::Upper;
use crate::grpc::MirrorPeers;
use crate::security::Security;
use crate::takeover::{Pending, Takeover};

pub(crate) struct Remotes {
    pub(crate) cache: Arc<Cache>,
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
    };
    let cache = Cache::start(parts, work);
    mirror::sync::start(raft.clone(), registry.clone(), cache.clone(), work);
    let takeover = Takeover {
        config,
        raft,
        registry,
        admin: &security.admin,
        bucket: upper.bucket.as_ref(),
    };
    Ok(Remotes {
        cache,
        pending: takeover.start(work)?,
    })
}
