//! Appends the events of an accepted command to the event table, and removes old events.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName, Tag};
use proto::record::KeptEvent;

use super::{ApplyError, Scope, keep, resource, restore};
use crate::command::{Command, DeleteResource, ExpireTags, Publish, PutResource, SetNodeState};
use crate::event::{self, Event, EventChain, EventRetention, TAG_EVENTS_MAX, kept};
use crate::feature_level::{DELETED_TAGS_LEVEL, GUARDS_LEVEL, RESOURCES_LEVEL, SITES_LEVEL};
use crate::ids::LogTime;
use crate::keep::Deleter;
use crate::key::{self, Table};
use crate::record::RepositoryStateRecord;
use crate::resource::{Kind as _, SINGLETON};
use crate::response::{CollectedManifest, Response};

/// The maximum number of old events that one `Tick` entry removes. Any other log entry that adds N events removes at
/// most N + 1 old events.
const REMOVED_PER_TICK: usize = 1000;
/// The maximum number of tags listed in a `manifest.delete` event. A page of 1,000 such events must fit in a gRPC
/// message.
const DELETED_TAGS_MAX: usize = 20;

pub(super) fn record(scope: &mut Scope<'_, '_>, response: &Response) -> Result<(), ApplyError> {
    let command = scope.entry.command.inner();
    let mut events = match (command, response) {
        (_, Response::Rejected(_)) => return Ok(()),
        (_, Response::ManifestsCollected(manifests)) => collected(scope, manifests)?,
        (Command::Publish(publish), _) => published(publish, scope.level()? >= SITES_LEVEL),
        (Command::ChangeResources(c), _) => {
            let puts = c
                .puts
                .iter()
                .filter(|put| !put.is_bookkeeping)
                .map(put_resource);
            let deletes = c.deletes.iter().filter(|delete| !delete.is_bookkeeping);
            puts.chain(deletes.map(delete_resource)).collect()
        }
        (Command::ExpireTags(c), _) => expired(c, keep::deleter(scope.entry)),
        _ => {
            Vec::from_iter(of_content(command, response).or_else(|| of_cluster(command, response)))
        }
    };
    events.append(&mut scope.warnings);
    let is_tick = matches!(command, Command::Tick(_));
    if events.is_empty() && !is_tick {
        return Ok(());
    }
    // Below this feature level, some nodes may not write events, so writing them here would make the replicas diverge.
    let level = scope.level()?;
    if level < RESOURCES_LEVEL {
        return Ok(());
    }
    if level >= DELETED_TAGS_LEVEL {
        for event in &mut events {
            name_deleted_tags(scope, event)?;
        }
    }
    let before = event::chain(scope.state)?;
    let mut chain = before.clone();
    let budget = if is_tick {
        REMOVED_PER_TICK
    } else {
        events.len() + 1
    };
    for event in events {
        append(scope, &mut chain, event);
    }
    let retention = event::retention(scope.state)?;
    let mut displaced = trim(scope, &mut chain, &retention, budget)?;
    displaced.retain(kept::is_administrative);
    if level >= GUARDS_LEVEL && (is_tick || !displaced.is_empty()) {
        keep(scope, displaced, &retention, budget)?;
    }
    if chain != before {
        scope.save(key::single(Table::EventChain), &chain);
    }
    Ok(())
}

/// If the event is a `manifest.delete`, adds the tags that were deleted along with the manifest.
fn name_deleted_tags(scope: &Scope<'_, '_>, event: &mut Event) -> Result<(), ApplyError> {
    if event.action != "manifest.delete" {
        return Ok(());
    }
    if let (Some(name), Ok(digest)) = (event::repository(event), Digest::parse(&event.digest))
        && let Some(repository) = scope.repository(&name)?
        && let Some(deleted) = restore::load(scope, repository, &digest)?
    {
        let (named, others) = deleted
            .tags
            .split_at(deleted.tags.len().min(DELETED_TAGS_MAX));
        event.tags = named.iter().map(Tag::to_string).collect();
        if !others.is_empty() {
            event.detail = format!("{} tags in all", deleted.tags.len());
        }
    }
    Ok(())
}

fn append(scope: &mut Scope<'_, '_>, chain: &mut EventChain, event: Event) {
    chain.last += 1;
    let mut event = Event {
        sequence: chain.last,
        revision: scope.at.0,
        unix_ms: scope.entry.proposed_at.0,
        log_time_ms: scope.now.0,
        principal: scope.entry.subject.clone(),
        node: scope.entry.request.map_or(0, |request| request.node.0),
        ..event
    };
    event.hash = event::hash(&chain.last_hash, &event);
    chain.last_hash = event.hash.clone();
    scope.save(key::event(chain.last), &event);
}

fn is_expired(scope: &Scope<'_, '_>, event: &Event, retention: &EventRetention) -> bool {
    LogTime(event.log_time_ms).plus_ms(retention.max_age_ms) < scope.now
}

/// Removes up to `budget` of the oldest events that exceed the age limit or the count limit. Returns the events that
/// were removed only because of the count limit.
fn trim(
    scope: &mut Scope<'_, '_>,
    chain: &mut EventChain,
    retention: &EventRetention,
    budget: usize,
) -> Result<Vec<Event>, ApplyError> {
    let mut displaced = Vec::new();
    for _ in 0..budget {
        if chain.removed == chain.last {
            break;
        }
        let key = key::event(chain.removed + 1);
        let oldest: Event = scope.load_promised(&key, "an event is missing from the audit log")?;
        let is_expired = is_expired(scope, &oldest, retention);
        if !is_expired && chain.last - chain.removed <= retention.max_events {
            break;
        }
        scope.delete(key);
        chain.removed += 1;
        chain.removed_hash = oldest.hash.clone();
        displaced.extend((!is_expired).then_some(oldest));
    }
    Ok(displaced)
}

/// Appends `events` to the separate chain of administrative events, and trims that chain to the retention limits.
fn keep(
    scope: &mut Scope<'_, '_>,
    events: Vec<Event>,
    retention: &EventRetention,
    budget: usize,
) -> Result<(), ApplyError> {
    let before = kept::chain(scope.state)?;
    let mut chain = before.clone();
    for event in events {
        (chain.last, chain.last_hash) = (chain.last + 1, kept::hash(&chain.last_hash, &event));
        let body = KeptEvent {
            event: Some(event),
            hash: chain.last_hash.clone(),
        };
        resource::save::<kept::Events>(scope, &kept::name(chain.last), &body);
    }
    for number in (chain.removed + 1..=chain.last).take(budget) {
        let law = "an administrative event is missing from the audit log";
        let (oldest, hash) = kept::get(scope.state, number)?.ok_or(ApplyError::Broken { law })?;
        if !is_expired(scope, &oldest, retention)
            && chain.last - chain.removed <= retention.max_events
        {
            break;
        }
        scope.delete(key::resource(kept::Events::NAME, &kept::name(number)));
        (chain.removed, chain.removed_hash) = (number, hash);
    }
    if chain != before {
        resource::save::<kept::Chain>(scope, SINGLETON, &chain);
    }
    Ok(())
}

fn about(action: &str, target: impl ToString, detail: impl ToString) -> Event {
    Event {
        action: action.to_owned(),
        target: target.to_string(),
        detail: detail.to_string(),
        ..Event::default()
    }
}

fn content(action: &str, name: &RepositoryName, digest: Option<&Digest>, tags: &[Tag]) -> Event {
    Event {
        digest: digest.map(Digest::to_string).unwrap_or_default(),
        tags: tags.iter().map(Tag::to_string).collect(),
        ..about(action, name, "")
    }
}

fn expired(command: &ExpireTags, deleter: Deleter) -> Vec<Event> {
    let name = &command.repository;
    let is_sync = deleter == Deleter::Pruning;
    let tags = command
        .tags
        .chunks(1)
        .map(|tag| content("tag.delete", name, None, tag));
    let images = command
        .untagged
        .iter()
        .map(|(digest, _)| content("manifest.delete", name, Some(digest), &[]));
    tags.chain(images)
        .map(|event| Event {
            detail: if is_sync {
                "pruned"
            } else {
                event::BY_RETENTION
            }
            .to_owned(),
            ..event
        })
        .collect()
}

fn collected(
    scope: &Scope<'_, '_>,
    manifests: &[CollectedManifest],
) -> Result<Vec<Event>, ApplyError> {
    let event = |manifest: &CollectedManifest| {
        let repository: RepositoryStateRecord = scope.load_promised(
            &key::repository_state(manifest.repository),
            "a repository has content but no state record",
        )?;
        let digest = Some(&manifest.digest);
        Ok(content("manifest.collect", &repository.name, digest, &[]))
    };
    manifests.iter().map(event).collect()
}

/// Returns the events for a `Publish` command. Only the first [`TAG_EVENTS_MAX`] tags get an event, so that one large
/// import cannot push all other events out of the table. The other tag changes appear only in the tag histories.
fn published(command: &Publish, names_manifests: bool) -> Vec<Event> {
    let updates = command.repositories.iter().flat_map(|updates| {
        updates
            .tags
            .iter()
            .map(|update| (&updates.repository, update))
    });
    let tags = updates
        .clone()
        .take(TAG_EVENTS_MAX)
        .map(|(repository, update)| {
            let action = if update.digest.is_some() {
                "tag.set"
            } else {
                "tag.delete"
            };
            content(
                action,
                repository,
                update.digest.as_ref(),
                std::slice::from_ref(&update.tag),
            )
        });
    let counts = format!(
        "{} manifests, {} tags",
        command.manifests.len(),
        updates.count()
    );
    let record = command.record.iter().map(put_resource);
    let removed = command
        .removed
        .iter()
        .map(|one| content("manifest.delete", &one.repository, Some(&one.digest), &[]));
    let restored = command
        .restored
        .iter()
        .take(TAG_EVENTS_MAX)
        .map(|one| content("manifest.restore", &one.repository, Some(&one.digest), &[]));
    let pushed = if names_manifests {
        pushed(command)
    } else {
        Vec::new()
    };
    restored
        .chain(pushed)
        .chain(tags)
        .chain(removed)
        .chain((!command.removes_tags).then(|| about("content.publish", "", counts)))
        .chain(record)
        .collect()
}

/// Returns `manifest.push` events for the published manifests that no tag event leads to. These manifests are the
/// referrers, and the untagged images that an import or a release publishes.
fn pushed(command: &Publish) -> Vec<Event> {
    if command.manifests.is_empty() {
        return Vec::new();
    }
    let tagged = command
        .repositories
        .iter()
        .flat_map(|updates| &updates.tags)
        .filter_map(|update| update.digest);
    let listed = command
        .manifests
        .iter()
        .flat_map(|put| &put.facts.manifests)
        .map(|child| child.digest);
    let named = BTreeSet::from_iter(tagged.chain(listed));
    let others = command.manifests.iter().filter(|put| {
        put.facts.subject.is_some() || (command.record.is_some() && !named.contains(&put.digest))
    });
    others
        .take(TAG_EVENTS_MAX)
        .map(|put| content("manifest.push", &put.repository, Some(&put.digest), &[]))
        .collect()
}

fn put_resource(command: &PutResource) -> Event {
    Event {
        team: command.team.clone(),
        ..about(
            &format!("{}.put", command.kind),
            &command.name,
            &command.summary,
        )
    }
}

fn delete_resource(command: &DeleteResource) -> Event {
    Event {
        team: command.team.clone(),
        ..about(&format!("{}.delete", command.kind), &command.name, "")
    }
}

fn of_content(command: &Command, response: &Response) -> Option<Event> {
    let one = std::slice::from_ref::<Tag>;
    Some(match (command, response) {
        (Command::CommitBlob(c), _) => content("blob.push", &c.repository, Some(&c.digest), &[]),
        (Command::MountBlob(c), _) => Event {
            detail: c.from.iter().map(|from| format!("from {from}")).collect(),
            ..content("blob.mount", &c.repository, Some(&c.digest), &[])
        },
        (Command::UnlinkBlob(c), _) => content("blob.delete", &c.repository, Some(&c.digest), &[]),
        (Command::PutManifest(c), _) => Event {
            host: c.host.clone(),
            ..content("manifest.push", &c.repository, Some(&c.digest), &c.tags)
        },
        (Command::DeleteManifest(c), _) => {
            content("manifest.delete", &c.repository, Some(&c.digest), &[])
        }
        (Command::DeleteTag(c), _) => content("tag.delete", &c.repository, None, one(&c.tag)),
        (Command::RestoreManifest(c), Response::ManifestRestored { tags }) => {
            content("manifest.restore", &c.repository, Some(&c.digest), tags)
        }
        (Command::RestoreTag(c), Response::TagRestored { digest, .. }) => {
            content("tag.restore", &c.repository, Some(digest), one(&c.tag))
        }
        _ => return None,
    })
}

/// Returns the audit event for an administrative command. The match lists every command, so that a new command does not
/// compile until its author has decided whether to audit it.
fn of_cluster(command: &Command, response: &Response) -> Option<Event> {
    Some(match command {
        Command::PutResource(c) if c.is_bookkeeping => return None,
        Command::DeleteResource(c) if c.is_bookkeeping => return None,
        Command::PutResource(c) => put_resource(c),
        Command::DeleteResource(c) => delete_resource(c),
        Command::RecordEvent(c) => Event {
            digest: c.digest.clone(),
            tags: c.tags.clone(),
            ..about(&c.action, &c.target, &c.detail)
        },
        Command::SetReplication(c) => {
            let detail = format!("{} copies, {} to write", c.copies, c.write_copies);
            about("replication.set", "", detail)
        }
        Command::SetPlacementRules(c) => about("placement.set", "", format!("{} rules", c.rules.len())),
        Command::PauseGc(c) => about("gc.pause", "", &c.reason),
        Command::LeaveBucket(true) => about("bucket.leave", "", ""),
        Command::LeaveBucket(false) => about("bucket.leave", "", "cancelled"),
        Command::ResumeGc => about("gc.resume", "", ""),
        Command::DeleteBlobs(_) => match response {
            Response::BlobsDeleted(done) if !done.digests.is_empty() => {
                let detail = format!("{} blobs, {} bytes", done.digests.len(), done.blob_bytes);
                about("gc.delete", "", detail)
            }
            _ => return None,
        },
        Command::SetNodeState(c) => about("node.state", c.node, node_state(c)),
        Command::RemoveNode(c) => about("node.remove", c.node, ""),
        Command::RedeemToken(c) => about("node.join", &c.address, ""),
        Command::RecoverCluster(c) => about("cluster.recover", c.survivor, ""),
        // The events for these commands are created by `record` and `of_content`.
        Command::Publish(_)
        | Command::Authorized(..)
        | Command::Caused(..)
        | Command::ChangeResources(_)
        | Command::ExpireTags(_)
        | Command::CommitBlob(_)
        | Command::MountBlob(_)
        | Command::UnlinkBlob(_)
        | Command::PutManifest(_)
        | Command::DeleteManifest(_)
        | Command::DeleteTag(_)
        | Command::RestoreManifest(_)
        | Command::RestoreTag(_)
        | Command::CollectManifests(_)
        // These commands only record the cluster's internal progress, and create no event.
        | Command::InitializeCluster(_)
        | Command::RegisterNode(_)
        | Command::RaiseFeatureLevel(_)
        | Command::OpenTickets(_)
        | Command::RenewTickets(_)
        | Command::CloseTickets(_)
        | Command::StageBlob(_)
        | Command::TouchBlob(_)
        | Command::AddPlacements(_)
        | Command::DropPlacement(_)
        | Command::ReportLost(_)
        | Command::RecountLinks(_)
        | Command::CountQuota(_)
        | Command::RemoveLinks(_)
        | Command::ForgetTags(_)
        | Command::Tick(_)
        | Command::GcStep(_) => return None,
    })
}

fn node_state(command: &SetNodeState) -> &'static str {
    match (command.is_down, command.is_draining) {
        (Some(true), _) => "down",
        (_, Some(true)) => "draining",
        (None, Some(false)) => "not draining",
        _ => "up",
    }
}
