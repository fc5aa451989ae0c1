//! Encodes and decodes the commands and records for resources and events.

use proto::{log as pb, record};

use super::{CodecError, Record};
use crate::command::{DeleteResource, PutResource, RecordEvent};
use crate::ids::LogIndex;

pub(super) fn encode_put(command: &PutResource) -> pb::PutResource {
    pb::PutResource {
        kind: command.kind.clone(),
        name: command.name.clone(),
        expected_revision: command.expected.map(|revision| revision.0),
        is_bookkeeping: command.is_bookkeeping,
        team: command.team.clone(),
        body: command.body.clone(),
        summary: command.summary.clone(),
        in_backups: command.in_backups,
        feature_level: command.feature_level,
    }
}

pub(super) fn decode_put(message: pb::PutResource) -> PutResource {
    PutResource {
        kind: message.kind,
        name: message.name,
        expected: message.expected_revision.map(LogIndex),
        is_bookkeeping: message.is_bookkeeping,
        team: message.team,
        body: message.body,
        summary: message.summary,
        in_backups: message.in_backups,
        feature_level: message.feature_level,
    }
}

pub(super) fn encode_delete(command: &DeleteResource) -> pb::DeleteResource {
    pb::DeleteResource {
        kind: command.kind.clone(),
        name: command.name.clone(),
        expected_revision: command.expected.map(|revision| revision.0),
        is_bookkeeping: command.is_bookkeeping,
        team: command.team.clone(),
    }
}

pub(super) fn decode_delete(message: pb::DeleteResource) -> DeleteResource {
    DeleteResource {
        kind: message.kind,
        name: message.name,
        expected: message.expected_revision.map(LogIndex),
        is_bookkeeping: message.is_bookkeeping,
        team: message.team,
    }
}

pub(super) fn encode_record(command: &RecordEvent) -> pb::RecordEvent {
    pb::RecordEvent {
        action: command.action.clone(),
        target: command.target.clone(),
        detail: command.detail.clone(),
        digest: command.digest.clone(),
        tags: command.tags.clone(),
    }
}

pub(super) fn decode_record(message: pb::RecordEvent) -> RecordEvent {
    RecordEvent {
        action: message.action,
        target: message.target,
        detail: message.detail,
        digest: message.digest,
        tags: message.tags,
    }
}

macro_rules! stored_as_message {
    ($($message:ty),*) => { $(impl Record for $message {
        fn encode(&self) -> Vec<u8> {
            prost::Message::encode_to_vec(self)
        }

        fn decode(_key: &[u8], value: &[u8]) -> Result<Self, CodecError> {
            Ok(prost::Message::decode(value)?)
        }
    })* };
}
stored_as_message!(
    record::Resource,
    record::Event,
    record::EventChain,
    record::HistoryChecksum
);
