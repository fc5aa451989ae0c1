//! Counted copies: which nodes hold a blob.
//!
//! A copy is counted only under a ticket that its node pinned before it acknowledged the bytes; that is what
//! makes the unlink rule safe (protocols.md section 6.3).

use oci::Digest;

use super::{Refusal, Scope, index, ticket};
use crate::command::{AddPlacements, DropPlacement, Placement, ReportLost, TicketKind};
use crate::ids::NodeId;
use crate::key;
use crate::mutant::Mutant;
use crate::placement::Topology;
use crate::record::{BlobRecord, TicketRecord};
use crate::response::{Rejection, Response};

/// How many copies one command may count.
pub const MAX_PLACEMENTS_PER_COMMAND: usize = 64;

pub(super) fn add(scope: &mut Scope<'_, '_>, command: &AddPlacements) -> Result<Response, Refusal> {
    if !(1..=MAX_PLACEMENTS_PER_COMMAND).contains(&command.placements.len()) {
        return Err(Rejection::OutOfBounds.into());
    }
    let topology = scope.topology()?;
    let mut results = Vec::with_capacity(command.placements.len());
    for placement in &command.placements {
        results.push(match add_one(scope, &topology, placement) {
            Ok(()) => Ok(()),
            Err(Refusal::Rejected(rejection)) => Err(rejection),
            Err(fatal) => return Err(fatal),
        });
    }
    Ok(Response::PlacementsAdded(results))
}

/// New copies are for nodes that are up, decided in the order of the log (protocols.md section 3.2). A node that drains
/// would otherwise be given what it is about to drop, and a drain would never end while pushes and repairs go on; a copy
/// on a node that is down would count towards nothing.
///
/// Refusing is always safe: the copy was counted nowhere, so nothing relied on it, and its bytes are protected by the
/// ticket until that closes and go by the unlink rule then. Whoever made it learns of the refusal and makes another
/// elsewhere. Accepting would be safe, too (the claim of section 6.3 asks for the ticket, not for the state), so a change
/// of state that a proposer does not know of yet can do no harm in either order.
fn add_one(
    scope: &mut Scope<'_, '_>,
    topology: &Topology,
    placement: &Placement,
) -> Result<(), Refusal> {
    let Placement {
        ticket,
        node,
        digest,
    } = *placement;
    let open = ticket::check_open(scope, ticket, TicketKind::Repair)?;
    let standing = topology.nodes.get(&node);
    if standing.is_none() && node != NodeId::BUCKET {
        return Err(Rejection::NodeUnknown(node).into());
    }
    let before = known_blob(scope, &digest)?;
    if before.holders.contains(&node) {
        // Such a record exists only from feature level 4 on.
        if node == NodeId::BUCKET && crate::bucket::is_damaged(scope.state, &digest)? {
            index::put_object(scope, &digest, ticket);
        }
        // Counted already. The use stays for another straggler; the deadline closes what nobody uses.
        return Ok(());
    }
    if standing.is_some_and(|standing| !standing.takes_copies()) {
        return Err(Rejection::NodeNotUp(node).into());
    }
    if !topology.may_hold(&before.rule_ids(), node) && !Mutant::RepairIgnoresRule.is_on() {
        return Err(Rejection::NodeOutsideRegions(node).into());
    }
    let mut after = before.clone();
    after.holders.push(node);
    after.holders.sort();
    index::put_blob(scope, &digest, Some(&before), &after)?;
    if node == NodeId::BUCKET {
        index::put_object(scope, &digest, ticket);
    }
    let uses = open.uses.saturating_sub(1);
    let left = (uses > 0).then_some(TicketRecord { uses, ..open });
    index::put_ticket(scope, ticket, Some(&open), left.as_ref());
    Ok(())
}

pub(super) fn drop_surplus(
    scope: &mut Scope<'_, '_>,
    command: &DropPlacement,
) -> Result<Response, Refusal> {
    let (before, after) = without_holder(scope, &command.digest, command.node)?;
    // Nobody relies on what is condemned: a push that brings it back counts the copies that are left then.
    if before.condemned_since.is_none() {
        let topology = scope.topology()?;
        let left = topology.without(&after.rule_ids(), &after.holders, command.node);
        left.check()?;
    }
    index::put_blob(scope, &command.digest, Some(&before), &after)?;
    Ok(Response::Done)
}

/// What is gone is not counted, or its loss would be hidden. A damaged copy has a floor, decided in the order of the
/// log: of two nodes that find the last two copies damaged at the same moment, one keeps its own, counted.
pub(super) fn report_lost(
    scope: &mut Scope<'_, '_>,
    command: &ReportLost,
) -> Result<Response, Refusal> {
    let (before, after) = without_holder(scope, &command.digest, command.node)?;
    let reached = scope.topology()?.live_copies(&after.holders);
    if reached == 0 && !command.is_gone {
        return Err(Rejection::TooFewCopies { reached, wanted: 1 }.into());
    }
    index::put_blob(scope, &command.digest, Some(&before), &after)?;
    Ok(Response::Done)
}

fn known_blob(scope: &Scope<'_, '_>, digest: &Digest) -> Result<BlobRecord, Refusal> {
    Ok(scope
        .load(&key::blob(digest))?
        .ok_or(Rejection::BlobUnknown)?)
}

fn without_holder(
    scope: &Scope<'_, '_>,
    digest: &Digest,
    node: NodeId,
) -> Result<(BlobRecord, BlobRecord), Refusal> {
    let before = known_blob(scope, digest)?;
    let mut after = before.clone();
    after.holders.retain(|holder| *holder != node);
    if after.holders.len() == before.holders.len() {
        return Err(Rejection::NotAHolder(node).into());
    }
    Ok((before, after))
}
