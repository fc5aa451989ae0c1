//! Blobs in repositories: commit, mount, touch, unlink.

use std::collections::BTreeSet;

use oci::Digest;

use super::{ApplyError, Refusal, Scope, index, keep, quota, review, ticket};
use crate::command::{CommitBlob, MountBlob, TicketKind, TouchBlob, UnlinkBlob};
use crate::ids::{NodeId, RepositoryId, RuleId, TicketId};
use crate::key;
use crate::record::{BlobRecord, LinkRecord, TicketRecord};
use crate::response::{Rejection, Response};
use crate::scan;

/// How long the nodes that still receive a committed blob have to finish: ten minutes of log time, in
/// milliseconds.
pub const REPAIR_TTL_MS: u64 = 10 * 60 * 1000;

const EVERY_LINK_HAS_A_BLOB: &str = "a repository links a blob that has no record";

/// Holders are recorded whatever their state: each has pinned the bytes under the open ticket, so its copy is a safe one,
/// and leaving it out would only make it garbage. Those that are down do not count for the push. Where the rules of the blob
/// allow no copy none is recorded: the rules were changed, or the node became an edge, since the proposer chose it.
///
/// A staged blob gets no link. If its other rules exclude the regions of this repository it does, or repair would drop the copies.
pub(super) fn commit(
    scope: &mut Scope<'_, '_>,
    command: &CommitBlob,
    is_staged: bool,
) -> Result<Response, Refusal> {
    let topology = scope.topology()?;
    let upload = ticket::check_open(scope, command.ticket, TicketKind::Upload)?;
    let is_unknown =
        |holder: &&NodeId| **holder != NodeId::BUCKET && !topology.nodes.contains_key(holder);
    if let Some(unknown) = command.holders.iter().find(is_unknown) {
        return Err(Rejection::NodeUnknown(*unknown).into());
    }
    let before: Option<BlobRecord> = scope.load(&key::blob(&command.digest))?;
    if let Some(known) = &before {
        check_size(command, known)?;
    }
    let mut uploaded = None;
    if !is_staged {
        let (name, digest, size_bytes) = (&command.repository, command.digest, command.size_bytes);
        uploaded = Some(quota::Upload::check(scope, name, &digest, size_bytes)?);
    }
    let rule = topology.rule_of(&command.repository);
    let linked = before.iter().flat_map(|known| &known.rules);
    let linked = linked.filter(|counted| counted.links > 0);
    let mut rules: Vec<RuleId> = linked.map(|counted| counted.rule).collect();
    rules.push(rule);
    let mut holders: BTreeSet<NodeId> = command.holders.iter().copied().collect();
    holders.retain(|holder| topology.may_hold(&rules, *holder));
    let has_object = holders.contains(&NodeId::BUCKET);
    holders.extend(before.iter().flat_map(|known| &known.holders));
    let holders: Vec<NodeId> = holders.into_iter().collect();
    topology.acknowledged(rule, &holders).check()?;

    let mut after = BlobRecord {
        size_bytes: command.size_bytes,
        holders,
        rules: before
            .as_ref()
            .map(|known| known.rules.clone())
            .unwrap_or_default(),
        unlinked_since: before.as_ref().and_then(|known| known.unlinked_since),
        condemned_since: before.as_ref().and_then(|known| known.condemned_since),
    };
    if is_staged && (after.rules.is_empty() || topology.covers(&after.rule_ids(), rule)) {
        review::staged(scope, rule, &mut after);
    } else {
        let repository = scope.repository_or_new(&command.repository)?;
        review::link(scope, repository, rule, &command.digest, &mut after)?;
    }
    index::put_blob(scope, &command.digest, before.as_ref(), &after)?;
    if let Some(uploaded) = uploaded {
        uploaded.record(scope);
    }
    if has_object {
        // It replaces an earlier object, which may be damaged.
        index::put_object(scope, &command.digest, command.ticket);
    }
    index::put_ticket(scope, command.ticket, Some(&upload), None);
    let repair_ticket =
        (command.stragglers > 0).then(|| open_repair_ticket(scope, &upload, command.stragglers));
    Ok(Response::BlobCommitted { repair_ticket })
}

fn check_size(command: &CommitBlob, known: &BlobRecord) -> Result<(), Rejection> {
    if known.size_bytes == command.size_bytes {
        return Ok(());
    }
    Err(Rejection::SizeMismatch {
        digest: command.digest,
        claimed_bytes: command.size_bytes,
        actual_bytes: known.size_bytes,
    })
}

/// One ticket for all stragglers: it closes with the last of them, or when it expires.
fn open_repair_ticket(
    scope: &mut Scope<'_, '_>,
    upload: &TicketRecord,
    stragglers: u32,
) -> TicketId {
    let id = TicketId::new(scope.at, 0);
    let record = TicketRecord {
        kind: TicketKind::Repair,
        node: upload.node,
        expires_at: scope.now.plus_ms(REPAIR_TTL_MS),
        uses: stragglers,
    };
    index::put_ticket(scope, id, None, Some(&record));
    id
}

/// The blob is visible at once. The copies that the rule of the repository asks for are made by repair; a manifest is not
/// accepted before there are enough.
pub(super) fn mount(scope: &mut Scope<'_, '_>, command: &MountBlob) -> Result<Response, Refusal> {
    let is_linked = match &command.from {
        Some(from) => match scope.repository(from)? {
            Some(from) => scope.exists(&key::link(from, &command.digest))?,
            None => false,
        },
        None => scan::first_key(scope.state, &key::links_of(&command.digest))?.is_some(),
    };
    if !is_linked {
        return Err(Rejection::BlobUnknown.into());
    }
    let before: BlobRecord =
        scope.load_promised(&key::blob(&command.digest), EVERY_LINK_HAS_A_BLOB)?;
    quota::check(
        scope,
        &command.repository,
        [(command.digest, before.size_bytes)],
    )?;
    let rule = scope.rule_of(&command.repository)?;
    let repository = scope.repository_or_new(&command.repository)?;
    let mut after = before.clone();
    review::link(scope, repository, rule, &command.digest, &mut after)?;
    index::put_blob(scope, &command.digest, Some(&before), &after)?;
    Ok(Response::BlobMounted {
        size_bytes: after.size_bytes,
    })
}

pub(super) fn touch(scope: &mut Scope<'_, '_>, command: &TouchBlob) -> Result<Response, Refusal> {
    let repository = scope.known_repository(&command.repository)?;
    check_linked(scope, repository, &command.digest)?;
    let before: BlobRecord =
        scope.load_promised(&key::blob(&command.digest), EVERY_LINK_HAS_A_BLOB)?;
    let rule = scope.rule_of(&command.repository)?;
    let mut after = before.clone();
    review::link(scope, repository, rule, &command.digest, &mut after)?;
    index::put_blob(scope, &command.digest, Some(&before), &after)?;
    Ok(Response::Done)
}

pub(super) fn unlink(scope: &mut Scope<'_, '_>, command: &UnlinkBlob) -> Result<Response, Refusal> {
    let repository = scope.known_repository(&command.repository)?;
    let link = check_linked(scope, repository, &command.digest)?;
    if let Some(manifest) = index::referencing_manifest(scope, repository, &command.digest)? {
        keep::check_change(scope, &command.repository, manifest)?;
        return Err(Rejection::BlobReferenced { manifest }.into());
    }
    remove_link(scope, repository, &command.digest, link)?;
    Ok(Response::Done)
}

/// Removes a link that no manifest needs.
pub(super) fn remove_link(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
    link: LinkRecord,
) -> Result<(), ApplyError> {
    index::put_link(scope, repository, digest, Some(link), None);
    quota::unlinked(scope, repository, digest)?;
    review::link_removed(scope, digest, link.rule)?;
    review::repository_left(scope, repository)
}

fn check_linked(
    scope: &Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
) -> Result<LinkRecord, Refusal> {
    Ok(scope
        .load(&key::link(repository, digest))?
        .ok_or(Rejection::BlobUnknown)?)
}
