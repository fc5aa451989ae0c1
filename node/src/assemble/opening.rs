//! Handles the start of a node whose cluster has no authentication.

use std::io::Write as _;

use access::Access;
use metadata::feature_level::CLOSED_LEVEL;
use metadata::ids::NodeId;
use metadata::{query, resource};
use rand::distr::{Alphanumeric, SampleString as _};
use storage::state::StateStore;

use crate::config::{Config, Open};
use crate::startup_error::StartupError;

/// Generates an alphanumeric password with about 140 bits of entropy.
pub fn random_password() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), 24)
}

/// Refuses to start if this node served other machines without a login under an earlier release, and would now turn
/// them away. A rolling upgrade then halts at its first node, which can still be rolled back.
pub(super) fn check_upgrade(config: &Config, state: &dyn StateStore) -> Result<(), StartupError> {
    if !config.leaves_access_undecided() || !config.is_reached_from_elsewhere() {
        return Ok(());
    }
    let mut was_open = false;
    let read = state.read(&mut |view| {
        let own = query::node(view, NodeId(config.raw.node.id))?;
        was_open = own.is_some_and(|own| !own.profile.knows(CLOSED_LEVEL))
            && !resource::is_login_required(view)?;
        Ok(())
    });
    read.map_err(consensus::StartError::from)?;
    if was_open {
        let listen = config.raw.http.listen.clone();
        let port = listen.rsplit(':').next().unwrap_or_default().to_owned();
        return Err(StartupError::WasOpen { listen, port });
    }
    Ok(())
}

/// Logs whom this node serves while authentication is off.
pub(super) fn explain(config: &Config) {
    let address = &config.raw.http.listen;
    match config.raw.http.open {
        Open::Yes => tracing::warn!(
            address,
            "anonymous access: anyone who can reach this address can push, pull and delete \
             everything, until you run `clusterctl auth enable`"
        ),
        Open::Localhost => tracing::warn!(
            address,
            "anonymous access: anyone who can reach this address and sends the Host localhost can push, \
             pull and delete everything, until you run `clusterctl auth enable`"
        ),
        Open::No => tracing::info!(
            address,
            "while authentication is off, this node serves only its own machine; to serve others, add \
             a user and run `clusterctl auth enable`"
        ),
    }
}

/// Gives a cluster that was just founded in a container its first administrator, because no client could reach the
/// container from loopback.
pub(super) fn secure_new_cluster(config: &Config, access: &Access) {
    if config.is_in_image && config.leaves_access_undecided() {
        let password = random_password();
        // The password bypasses the logger, so that no log level hides it.
        let shown = writeln!(
            std::io::stderr(),
            "argosy: log in as the user admin. The password is not shown again.\n    Password: {password}"
        );
        if let Err(error) = shown {
            tracing::warn!(%error, "failed to print the password of admin; set one with `clusterctl user passwd admin`");
        }
        access.set_first_password(Some(password));
    }
}
