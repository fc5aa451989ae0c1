//! Of resources and events.

use bytes::Bytes;
use proto::record::Resource;

use super::stored;
use crate::command::{
    ChangeResources, Command, DeleteResource, ExpireTags, Precondition, Publish, PutManifest,
    PutResource, RecordEvent, RemoveLinks, TagUpdate, TagUpdates, UnreferencedLink,
};
use crate::event::{self, Event, EventChain, EventRetention};
use crate::ids::{LogIndex, TicketId};
use crate::resource;
use crate::response::{Rejection, Response};
use crate::testing::{commit, digest, manifest, repository, tag};

fn remove_links() -> Command {
    let links = vec![UnreferencedLink {
        since: crate::ids::LogTime(5),
        repository: crate::ids::RepositoryId(3),
        digest: digest("l"),
    }];
    Command::RemoveLinks(RemoveLinks { epoch: 2, links })
}

fn forget_tags() -> Command {
    let tags = vec![crate::command::DeletedTag {
        repository: crate::ids::RepositoryId(3),
        tag: tag("v1"),
        deleted_index: LogIndex(7),
    }];
    Command::ForgetTags(crate::command::ForgetTags { epoch: 2, tags })
}

/// Returns a command as 0.2.0 proposed it.
fn put_at_level_3(expected: Option<LogIndex>) -> PutResource {
    PutResource {
        feature_level: 3,
        ..resource::put_command::<EventRetention>("n", event::DEFAULT_RETENTION, expected).unwrap()
    }
}

pub(super) fn commands() -> Vec<(&'static str, Command)> {
    let expected = Some(LogIndex(7));
    let put = Command::PutResource(put_at_level_3(expected));
    let record = RecordEvent {
        action: "a".to_owned(),
        target: "t".to_owned(),
        detail: "d".to_owned(),
        ..RecordEvent::default()
    };
    let create_only = PutManifest {
        precondition: Precondition::CreateOnly(Box::new(Precondition::Absent)),
        ..manifest("a", "m", &[], &["v1"])
    };
    vec![
        ("put_resource", put),
        (
            "delete_resource",
            resource::delete::<EventRetention>("n", expected),
        ),
        ("record_event", Command::RecordEvent(record)),
        (
            "put_manifest_create_only",
            Command::PutManifest(create_only),
        ),
        (
            "stage_blob",
            Command::StageBlob(commit(TicketId::new(LogIndex(7), 1), "a", "l", &[1, 2])),
        ),
        ("publish", Command::Publish(publish())),
        (
            "change_resources",
            Command::ChangeResources(ChangeResources {
                puts: Vec::from_iter(publish().record),
                deletes: vec![DeleteResource {
                    kind: "k".to_owned(),
                    name: "n".to_owned(),
                    expected,
                    is_bookkeeping: false,
                    team: String::new(),
                }],
            }),
        ),
        ("remove_links", remove_links()),
        ("forget_tags", forget_tags()),
        ("leave_bucket", Command::LeaveBucket(true)),
        (
            "authorized",
            Command::Authorized(LogIndex(7), Box::new(Command::ResumeGc)),
        ),
        (
            "caused",
            Command::Caused(crate::keep::Deleter::Eviction, Box::new(Command::ResumeGc)),
        ),
        ("count_quota", Command::CountQuota("7".to_owned())),
        (
            "expire_tags",
            Command::ExpireTags(ExpireTags::new(
                repository("a"),
                vec![tag("v1")],
                LogIndex(7),
            )),
        ),
        ("expire_untagged", expire_untagged()),
        ("publish_restored", publish_restored()),
        ("publish_removes_tags", publish_removes_tags()),
    ]
}

fn expire_untagged() -> Command {
    Command::ExpireTags(ExpireTags {
        overrides_owners: true,
        untagged: vec![(digest("m"), crate::ids::LogTime(9))],
        ..ExpireTags::new(repository("a"), Vec::new(), LogIndex(7))
    })
}

fn publish_restored() -> Command {
    Command::Publish(Publish {
        restored: vec![crate::command::RestoreManifest {
            repository: repository("a"),
            digest: digest("m"),
        }],
        ..Publish::default()
    })
}

fn publish_removes_tags() -> Command {
    Command::Publish(Publish {
        removed: vec![crate::command::DeleteManifest {
            repository: repository("a"),
            digest: digest("m"),
        }],
        removes_tags: true,
        ..Publish::default()
    })
}

fn publish() -> Publish {
    let update = |name, digest, exists| TagUpdate {
        tag: tag(name),
        digest,
        exists,
        source_time: None,
    };
    Publish {
        removes_tags: false,
        removed: Vec::new(),
        restored: Vec::new(),
        manifests: vec![manifest("a", "m", &["l"], &[])],
        repositories: vec![TagUpdates {
            repository: repository("a"),
            tags: vec![
                update("new", Some(digest("m")), false),
                update("old", None, true),
            ],
        }],
        planned_at: LogIndex(7),
        record: Some(put_at_level_3(None)),
    }
}

pub(super) fn responses() -> Vec<(&'static str, Response)> {
    let rejections = [
        (
            "stale_resource",
            Rejection::StaleResource {
                current: LogIndex(7),
            },
        ),
        ("login_required", Rejection::LoginRequired),
        ("overwrite_denied", Rejection::OverwriteDenied(tag("v1"))),
        (
            "immutable",
            Rejection::Immutable {
                tag: tag("v1"),
                rule: "a v*".to_owned(),
            },
        ),
        (
            "quota_exceeded",
            Rejection::QuotaExceeded {
                rule: "a".to_owned(),
                used_bytes: 1,
                limit_bytes: 2,
                needed_bytes: 3,
            },
        ),
        (
            "uploads_exceed_quota",
            Rejection::UploadsExceedQuota {
                rule: "a".to_owned(),
                uploaded_bytes: 1,
            },
        ),
    ];
    rejections
        .map(|(name, rejection)| (name, Response::Rejected(rejection)))
        .into()
}

pub(super) fn records() -> Vec<(&'static str, Vec<u8>)> {
    let resource = Resource {
        created: 1,
        revision: 2,
        in_backups: true,
        body: Bytes::from_static(b"b"),
    };
    let mut event = Event {
        sequence: 1,
        revision: 2,
        unix_ms: 3,
        log_time_ms: 4,
        principal: "p".to_owned(),
        node: 5,
        action: "a".to_owned(),
        target: "t".to_owned(),
        digest: "g".to_owned(),
        tags: vec!["v1".to_owned()],
        detail: "d".to_owned(),
        ..Event::default()
    };
    event.hash = event::hash(b"previous", &event);
    let chain = EventChain {
        removed: 1,
        removed_hash: Bytes::from_static(b"r"),
        last: 2,
        last_hash: Bytes::from_static(b"l"),
    };
    vec![
        ("resource", stored(&[], &resource)),
        ("event", stored(&[], &event)),
        ("event_chain", stored(&[], &chain)),
    ]
}
