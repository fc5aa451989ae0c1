//! Commands of garbage collection, and the states of nodes.

use proto::log as pb;

use super::{CodecError, digest, digest_bytes, repository, tag};
use crate::command::{
    CollectManifests, CondemnedBlob, DeleteBlobs, DeletedTag, ForgetTags, GcLimits, GcStep,
    RemoveLinks, RestoreManifest, RestoreTag, SetNodeState, UnneededManifest, UnreferencedLink,
};
use crate::ids::{LogIndex, LogTime, NodeId, RepositoryId};

pub(super) fn encode_step(command: &GcStep) -> pb::GcStep {
    pb::GcStep {
        epoch: command.epoch,
        grace_ms: command.limits.grace_ms,
        condemn_delay_ms: command.limits.condemn_delay_ms,
        undelete_ms: command.limits.undelete_ms,
        budget: command.budget,
    }
}

pub(super) fn decode_step(message: pb::GcStep) -> GcStep {
    GcStep {
        epoch: message.epoch,
        limits: GcLimits {
            grace_ms: message.grace_ms,
            condemn_delay_ms: message.condemn_delay_ms,
            undelete_ms: message.undelete_ms,
        },
        budget: message.budget,
    }
}

pub(super) fn encode_delete_blobs(command: &DeleteBlobs) -> pb::DeleteBlobs {
    let encode = |blob: &CondemnedBlob| pb::CondemnedBlob {
        digest: digest_bytes(&blob.digest),
        condemned_since_ms: blob.condemned_since.0,
    };
    pb::DeleteBlobs {
        epoch: command.epoch,
        quarantine_ms: command.quarantine_ms,
        blobs: command.blobs.iter().map(encode).collect(),
    }
}

pub(super) fn decode_delete_blobs(message: &pb::DeleteBlobs) -> Result<DeleteBlobs, CodecError> {
    let decode = |blob: &pb::CondemnedBlob| {
        Ok(CondemnedBlob {
            digest: digest("digest", &blob.digest)?,
            condemned_since: LogTime(blob.condemned_since_ms),
        })
    };
    Ok(DeleteBlobs {
        epoch: message.epoch,
        quarantine_ms: message.quarantine_ms,
        blobs: message
            .blobs
            .iter()
            .map(decode)
            .collect::<Result<_, CodecError>>()?,
    })
}

pub(super) fn encode_collect(command: &CollectManifests) -> pb::CollectManifests {
    let encode = |manifest: &UnneededManifest| pb::UnneededManifest {
        repository: manifest.repository.0,
        digest: digest_bytes(&manifest.digest),
        unneeded_since_ms: manifest.unneeded_since.0,
    };
    pb::CollectManifests {
        epoch: command.epoch,
        min_age_ms: command.min_age_ms,
        manifests: command.manifests.iter().map(encode).collect(),
    }
}

pub(super) fn decode_collect(
    message: &pb::CollectManifests,
) -> Result<CollectManifests, CodecError> {
    let decode = |manifest: &pb::UnneededManifest| {
        Ok(UnneededManifest {
            repository: RepositoryId(manifest.repository),
            digest: digest("digest", &manifest.digest)?,
            unneeded_since: LogTime(manifest.unneeded_since_ms),
        })
    };
    Ok(CollectManifests {
        epoch: message.epoch,
        min_age_ms: message.min_age_ms,
        manifests: message
            .manifests
            .iter()
            .map(decode)
            .collect::<Result<_, CodecError>>()?,
    })
}

pub(super) fn encode_restore_manifest(command: &RestoreManifest) -> pb::RestoreManifest {
    pb::RestoreManifest {
        repository: command.repository.as_str().to_owned(),
        digest: digest_bytes(&command.digest),
    }
}

pub(super) fn decode_restore_manifest(
    message: &pb::RestoreManifest,
) -> Result<RestoreManifest, CodecError> {
    Ok(RestoreManifest {
        repository: repository(&message.repository)?,
        digest: digest("digest", &message.digest)?,
    })
}

pub(super) fn encode_restore_tag(command: &RestoreTag) -> pb::RestoreTag {
    pb::RestoreTag {
        repository: command.repository.as_str().to_owned(),
        tag: command.tag.as_str().to_owned(),
        revision: command.revision.map(|revision| revision.0),
    }
}

pub(super) fn decode_restore_tag(message: &pb::RestoreTag) -> Result<RestoreTag, CodecError> {
    Ok(RestoreTag {
        repository: repository(&message.repository)?,
        tag: tag(&message.tag)?,
        revision: message.revision.map(LogIndex),
    })
}

pub(super) fn encode_set_node_state(command: SetNodeState) -> pb::SetNodeState {
    pb::SetNodeState {
        node: command.node.0,
        is_down: command.is_down,
        is_draining: command.is_draining,
    }
}

pub(super) fn decode_set_node_state(message: pb::SetNodeState) -> SetNodeState {
    SetNodeState {
        node: NodeId(message.node),
        is_down: message.is_down,
        is_draining: message.is_draining,
    }
}

pub(super) fn encode_remove_links(command: &RemoveLinks) -> pb::RemoveLinks {
    let link = |link: &UnreferencedLink| pb::UnreferencedLink {
        repository: link.repository.0,
        digest: digest_bytes(&link.digest),
        since_ms: link.since.0,
    };
    pb::RemoveLinks {
        epoch: command.epoch,
        links: command.links.iter().map(link).collect(),
    }
}

pub(super) fn decode_remove_links(message: &pb::RemoveLinks) -> Result<RemoveLinks, CodecError> {
    let link = |link: &pb::UnreferencedLink| {
        Ok(UnreferencedLink {
            since: LogTime(link.since_ms),
            repository: RepositoryId(link.repository),
            digest: digest("digest", &link.digest)?,
        })
    };
    Ok(RemoveLinks {
        epoch: message.epoch,
        links: message
            .links
            .iter()
            .map(link)
            .collect::<Result<_, CodecError>>()?,
    })
}

pub(super) fn encode_forget_tags(command: &ForgetTags) -> pb::ForgetTags {
    let encode = |one: &DeletedTag| pb::DeletedTag {
        repository: one.repository.0,
        tag: one.tag.to_string(),
        deleted_index: one.deleted_index.0,
    };
    pb::ForgetTags {
        epoch: command.epoch,
        tags: command.tags.iter().map(encode).collect(),
    }
}

pub(super) fn decode_forget_tags(message: &pb::ForgetTags) -> Result<ForgetTags, CodecError> {
    let decode = |one: &pb::DeletedTag| {
        Ok(DeletedTag {
            repository: RepositoryId(one.repository),
            tag: tag(&one.tag)?,
            deleted_index: LogIndex(one.deleted_index),
        })
    };
    Ok(ForgetTags {
        epoch: message.epoch,
        tags: message
            .tags
            .iter()
            .map(decode)
            .collect::<Result<_, CodecError>>()?,
    })
}
