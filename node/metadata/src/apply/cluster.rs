//! What is true for the whole cluster.

use super::{Refusal, Scope, node, resource};
use crate::command::{
    InitializeCluster, RaiseFeatureLevel, RecoverCluster, SetNodeState, SetReplication,
};
use crate::feature_level::{FIRST_LEVEL, HISTORY_LEVEL, SURVIVAL_LEVEL, is_held_below};
use crate::key::{self, Table};
use crate::placement::{Goal, Goals};
use crate::record::ClusterRecord;
use crate::resource::SINGLETON;
use crate::response::{Rejection, Response};

pub(super) fn initialize(
    scope: &mut Scope<'_, '_>,
    command: &InitializeCluster,
) -> Result<Response, Refusal> {
    if scope.exists(&key::single(Table::Cluster))? {
        return Err(Rejection::AlreadyInitialized.into());
    }
    check_copies(command.copies, command.write_copies)?;
    let record = ClusterRecord {
        cluster_id: command.cluster_id.clone(),
        upload_key: command.upload_key.clone(),
        copies: command.copies,
        write_copies: command.write_copies,
        restored_from: None,
        leaves_bucket: false,
        feature_level: FIRST_LEVEL,
    };
    scope.save(key::single(Table::Cluster), &record);
    Ok(Response::Done)
}

pub(super) fn set_replication(
    scope: &mut Scope<'_, '_>,
    command: &SetReplication,
) -> Result<Response, Refusal> {
    let cluster = scope.cluster()?;
    check_copies(command.copies, command.write_copies)?;
    let record = ClusterRecord {
        copies: command.copies,
        write_copies: command.write_copies,
        ..cluster
    };
    scope.save(key::single(Table::Cluster), &record);
    Ok(Response::Done)
}

pub(super) fn leave_bucket(
    scope: &mut Scope<'_, '_>,
    leaves_bucket: bool,
) -> Result<Response, Refusal> {
    let record = ClusterRecord {
        leaves_bucket,
        ..scope.cluster()?
    };
    scope.save(key::single(Table::Cluster), &record);
    Ok(Response::Done)
}

/// What was counted on the others stays on record: it says what may be lost, and is given up node by node.
pub(super) fn recover(
    scope: &mut Scope<'_, '_>,
    command: &RecoverCluster,
) -> Result<Response, Refusal> {
    let cluster = scope.cluster()?;
    let survivor = command.survivor;
    node::check_registered(scope, survivor)?;
    for node in scope.topology()?.nodes.into_keys() {
        let change = SetNodeState {
            node,
            is_down: Some(node != survivor),
            // It has nobody to leave to.
            is_draining: (node == survivor).then_some(false),
        };
        node::set_state(scope, &change)?;
    }
    let record = ClusterRecord {
        cluster_id: command.cluster_id.clone(),
        ..cluster
    };
    scope.save(key::single(Table::Cluster), &record);
    Ok(Response::Done)
}

/// Decided here once more: a node may have come back with an older program since its leader looked.
pub(super) fn raise_feature_level(
    scope: &mut Scope<'_, '_>,
    command: RaiseFeatureLevel,
) -> Result<Response, Refusal> {
    let cluster = scope.cluster()?;
    for (node, standing) in scope.topology()?.nodes {
        if !standing.profile.knows(command.level) {
            return Err(Rejection::NodeTooOld(node).into());
        }
    }
    // The hold may have overtaken this entry. Released versions apply the raises to their own levels without looking.
    if command.level >= HISTORY_LEVEL && is_held_below(scope.state, command.level)? {
        return Ok(Response::Done);
    }
    // Only a new cluster is at the first level: every release has raised it.
    if cluster.feature_level <= FIRST_LEVEL && command.level >= SURVIVAL_LEVEL {
        resource::save::<Goals>(scope, SINGLETON, &Goal::Region.body());
    }
    let record = ClusterRecord {
        feature_level: cluster.feature_level.max(command.level),
        ..cluster
    };
    scope.save(key::single(Table::Cluster), &record);
    Ok(Response::Done)
}

/// 1 <= W <= R. How they relate to the number of voters is the proposer's affair: membership is not state.
fn check_copies(copies: u32, write_copies: u32) -> Result<(), Refusal> {
    if write_copies == 0 || write_copies > copies {
        Err(Rejection::OutOfBounds.into())
    } else {
        Ok(())
    }
}
