//! Bootstraps a new cluster offline, so that authentication and TLS are set up before the node first opens a port.

use std::sync::Arc;
use std::time::Duration;

use admin::Principal;
use autopilot::Autopilot;
use consensus::{Formation, RaftNode};
use metadata::log::MetadataLog as _;
use metadata::profile::FEATURE_LEVEL;
use runtime::Shutdown;
use storage::layout::DataDir;
use trust::{Dialer, LiveCredentials};

use super::{SetupError, failed};
use crate::assemble;
use crate::assemble::security::Security;
use crate::config::{Config, shared};
use crate::grpc::Tokens;
use crate::host::credentials;

const TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// Bootstraps the cluster. Returns a join token, and the CA certificate if the cluster acts as its own CA.
pub(super) async fn cluster(
    config: &Config,
    password: String,
) -> Result<(String, Option<String>), SetupError> {
    let disk = assemble::open_disk(config, &crate::assemble::host::System)?;
    let credentials = credentials::of(config, &disk.directory.disk_id()).await?;
    let mut options = assemble::raft_options(config, &disk.directory, &Dialer::live(&credentials));
    options.formation = Formation::Static;
    let raft = RaftNode::open(options, disk.stores.log.clone(), disk.stores.state.clone())
        .await
        .map_err(failed)?;
    let work = Shutdown::new();
    let outcome = secure(
        config,
        &disk.directory,
        &raft,
        &credentials,
        &work,
        password,
    )
    .await;
    work.close_and_wait(TIMEOUT).await.map_err(failed)?;
    raft.shutdown(runtime::now() + TIMEOUT)
        .await
        .map_err(failed)?;
    outcome
}

async fn secure(
    config: &Config,
    directory: &DataDir,
    raft: &Arc<RaftNode>,
    credentials: &LiveCredentials,
    work: &Shutdown,
    password: String,
) -> Result<(String, Option<String>), SetupError> {
    raft.join().await.map_err(failed)?;
    raft.require_level(FEATURE_LEVEL, runtime::now() + TIMEOUT)
        .await
        .map_err(failed)?;
    // Start without TLS, because an ACME certificate can only be ordered once a port is open.
    let Security { admin, access, .. } = Security::start(
        &Config {
            tls: None,
            ..config.clone()
        },
        directory,
        raft,
        credentials,
        work,
    )?;
    let operator = &Principal::Operator;
    admin.secure(operator, password).await.map_err(failed)?;
    Autopilot::new(raft.clone(), work.clone())
        .enable_by_default()
        .await
        .map_err(failed)?;
    let authority = if config.raw.tls.uses_cluster_ca() {
        let authority = tls::Authority(access.vault().clone());
        Some(authority.create(operator.name()).await.map_err(failed)?)
    } else {
        None
    };
    Ok((invite(config, raft, credentials).await?, authority))
}

pub(super) async fn invite(
    config: &Config,
    raft: &Arc<RaftNode>,
    credentials: &LiveCredentials,
) -> Result<String, SetupError> {
    let tokens = Tokens::new(raft.clone(), credentials.clone());
    let token = tokens
        .invite(TOKEN_LIFETIME, shared::encode(&config.raw, true))
        .await;
    token.map_err(|status| failed(status.message()))
}
