//! Encodes and decodes the commands that policies use.

use proto::log as pb;

use super::{CodecError, repository, resource, tag};
use crate::command::{ChangeResources, ExpireTags};
use crate::ids::{LogIndex, LogTime};
use crate::keep::Deleter;

pub(super) fn encode_changes(command: &ChangeResources) -> pb::ChangeResources {
    pb::ChangeResources {
        puts: command.puts.iter().map(resource::encode_put).collect(),
        deletes: command
            .deletes
            .iter()
            .map(resource::encode_delete)
            .collect(),
    }
}

pub(super) fn decode_changes(message: pb::ChangeResources) -> ChangeResources {
    ChangeResources {
        puts: message.puts.into_iter().map(resource::decode_put).collect(),
        deletes: message
            .deletes
            .into_iter()
            .map(resource::decode_delete)
            .collect(),
    }
}

pub(super) fn encode_expire(command: &ExpireTags) -> pb::ExpireTags {
    pb::ExpireTags {
        repository: command.repository.to_string(),
        tags: command.tags.iter().map(ToString::to_string).collect(),
        planned_at: command.planned_at.0,
        overrides_owners: command.overrides_owners,
        untagged: command
            .untagged
            .iter()
            .map(|(digest, since)| pb::ExpiredImage {
                digest: digest.to_key().into(),
                untagged_since_ms: since.0,
            })
            .collect(),
    }
}

pub(super) fn decode_expire(message: &pb::ExpireTags) -> Result<ExpireTags, CodecError> {
    Ok(ExpireTags {
        repository: repository(&message.repository)?,
        tags: message
            .tags
            .iter()
            .map(|text| tag(text))
            .collect::<Result<_, _>>()?,
        planned_at: LogIndex(message.planned_at),
        overrides_owners: message.overrides_owners,
        untagged: message
            .untagged
            .iter()
            .map(|one| {
                Ok((
                    super::digest("digest", &one.digest)?,
                    LogTime(one.untagged_since_ms),
                ))
            })
            .collect::<Result<_, CodecError>>()?,
    })
}

pub(super) fn encode_cause(deleter: Deleter) -> pb::Cause {
    match deleter {
        Deleter::Person => pb::Cause::Person,
        Deleter::AdminRetention => pb::Cause::AdminRetention,
        Deleter::OwnerRetention => pb::Cause::OwnerRetention,
        Deleter::Pruning => pb::Cause::Pruning,
        Deleter::Eviction => pb::Cause::Eviction,
        Deleter::Collection => pb::Cause::Collection,
    }
}

pub(super) fn decode_cause(cause: i32) -> Result<Deleter, CodecError> {
    let mut all = Deleter::ALL.into_iter();
    all.find(|deleter| i32::from(encode_cause(*deleter)) == cause)
        .ok_or(CodecError::Invalid { field: "cause" })
}
