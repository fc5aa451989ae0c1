//! Assembles the configuration that is active, from this node's own and from the cluster's settings.

use std::sync::Arc;

use access::vault::Vault;
use admin::settings::Settings;
use consensus::RaftNode;
use runtime::{Live, Shutdown};

use crate::config::Config;
use crate::startup_error::StartupError;

/// Starts the service, and returns it with the active configuration. Services read every cluster key from that
/// configuration, never from `own`.
pub(super) fn start(
    own: &Config,
    disk_id: String,
    raft: &Arc<RaftNode>,
    vault: &Vault,
    work: &Shutdown,
) -> Result<(Arc<Settings>, Live<Config>), StartupError> {
    own.access.check_shared_files()?;
    let (schema, node) = (Box::new(own.clone()), own.participant(disk_id));
    let settings = Settings::new(raft.clone(), vault.clone(), schema, node, own.own_values()?);
    let settings = settings.map_err(|error| StartupError::Settings(error.to_string()))?;
    let live = Live::from(own.clone());
    let (target, own, tasks) = (live.clone(), own.clone(), work.clone());
    settings.start(work);
    settings.values().follow(move |values| {
        match own.with_values(values) {
            Ok(config) => target.set(config),
            Err(error) => tracing::error!(%error, "failed to apply the cluster's settings"),
        }
        tasks.jobs().announce_change();
    });
    Ok((settings, live))
}

/// Reads the files of this node's cluster keys again, with blocking I/O.
pub(super) fn reload(own: &Config, settings: &Settings) -> Result<(), String> {
    let checked = own.access.check_shared_files();
    checked.map_err(|error| error.to_string())?;
    let values = own.own_values().map_err(|error| error.to_string())?;
    settings.set_own(values).map_err(|error| error.to_string())
}
