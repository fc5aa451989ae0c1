//! Encodes and decodes the `Publish` command.

use proto::log as pb;

use super::command::{decode_put_manifest, encode_put_manifest};
use super::{CodecError, optional_digest, optional_digest_bytes, repository, resource, tag};
use crate::command::{DeleteManifest, Publish, RestoreManifest, TagUpdate, TagUpdates};
use crate::ids::{LogIndex, Timestamp};

pub(super) fn encode(command: &Publish) -> pb::Publish {
    let update = |update: &TagUpdate| pb::TagUpdate {
        tag: update.tag.to_string(),
        digest: optional_digest_bytes(update.digest.as_ref()),
        exists: update.exists,
        source_unix_ms: update.source_time.map_or(0, |time| time.0),
    };
    let repositories = command.repositories.iter().map(|updates| pb::TagUpdates {
        repository: updates.repository.to_string(),
        tags: updates.tags.iter().map(update).collect(),
    });
    pb::Publish {
        manifests: command.manifests.iter().map(encode_put_manifest).collect(),
        repositories: repositories.collect(),
        planned_at: command.planned_at.0,
        removed: command
            .removed
            .iter()
            .map(|one| pb::DeleteManifest {
                repository: one.repository.to_string(),
                digest: one.digest.to_key().into(),
            })
            .collect(),
        restored: command
            .restored
            .iter()
            .map(|one| pb::RestoreManifest {
                repository: one.repository.to_string(),
                digest: one.digest.to_key().into(),
            })
            .collect(),
        removes_tags: command.removes_tags,
        record: command.record.as_ref().map(resource::encode_put),
    }
}

pub(super) fn decode(message: pb::Publish) -> Result<Publish, CodecError> {
    let update = |update: &pb::TagUpdate| {
        Ok(TagUpdate {
            tag: tag(&update.tag)?,
            digest: optional_digest("digest", &update.digest)?,
            exists: update.exists,
            source_time: (update.source_unix_ms > 0).then_some(Timestamp(update.source_unix_ms)),
        })
    };
    let repositories = message.repositories.iter().map(|updates| {
        Ok(TagUpdates {
            repository: repository(&updates.repository)?,
            tags: updates
                .tags
                .iter()
                .map(update)
                .collect::<Result<_, CodecError>>()?,
        })
    });
    let removed = message.removed.iter().map(|one| {
        Ok(DeleteManifest {
            repository: repository(&one.repository)?,
            digest: super::digest("digest", &one.digest)?,
        })
    });
    let restored = message.restored.iter().map(|one| {
        Ok(RestoreManifest {
            repository: repository(&one.repository)?,
            digest: super::digest("digest", &one.digest)?,
        })
    });
    Ok(Publish {
        restored: restored.collect::<Result<_, CodecError>>()?,
        removed: removed.collect::<Result<_, CodecError>>()?,
        repositories: repositories.collect::<Result<_, CodecError>>()?,
        manifests: message
            .manifests
            .into_iter()
            .map(decode_put_manifest)
            .collect::<Result<_, _>>()?,
        planned_at: LogIndex(message.planned_at),
        removes_tags: message.removes_tags,
        record: message.record.map(resource::decode_put),
    })
}
