//! Converts garbage collection results to the protobuf messages that gRPC, REST and the UI share.

use metadata::ids::LogTime;
use metadata::query::{DeletedManifest, Due, DueStep};
use oci::RepositoryName;
use proto::admin as wire;
use registry::gc::{Candidate, GcRound, GcStatus, Local};

/// Converts the garbage collection status to its protobuf message.
pub fn status_reply(status: GcStatus) -> wire::GcStatusReply {
    let heads = &status.cluster.heads;
    let since = |head: Option<LogTime>| head.map(|since| since.0);
    let collected = &status.cluster.collected;
    let options = &status.options;
    let local: Local = status.local;
    let (last_round_age_ms, last_round) = match local.last_round {
        Some((age, round)) => (
            u64::try_from(age.as_millis()).ok(),
            Some(round_reply(round)),
        ),
        None => (None, None),
    };
    wire::GcStatusReply {
        epoch: status.cluster.epoch,
        now_ms: status.now.0,
        limits: Some(wire::GcLimits {
            grace_ms: options.grace_ms,
            condemn_delay_ms: options.condemn_delay_ms,
            quarantine_ms: options.quarantine_ms,
            undelete_ms: options.undelete_ms,
        }),
        collected: Some(wire::GcTotals {
            links: collected.links,
            blobs: collected.blobs,
            blob_bytes: collected.blob_bytes,
            copy_bytes: collected.copy_bytes,
            manifests: collected.manifests,
            repositories: collected.repositories,
        }),
        waiting: Some(wire::GcWaiting {
            deleted_manifests_since_ms: since(heads.deleted_manifests),
            unreferenced_links_since_ms: since(heads.unreferenced_links),
            unlinked_blobs_since_ms: since(heads.unlinked_blobs),
            condemned_blobs_since_ms: since(heads.condemned_blobs),
            empty_repositories_since_ms: since(heads.empty_repositories),
        }),
        deleted_manifests: status.cluster.deleted_manifests,
        deleted_manifest_bytes: status.cluster.deleted_manifest_bytes,
        node_id: local.node.0,
        is_leader: local.is_leader,
        is_automatic: options.is_automatic,
        last_round,
        last_round_age_ms,
        rounds: local.rounds,
        busy_rounds: local.busy_rounds,
        verifying_manifests: local.verifying_manifests,
        sweep: Some(wire::GcSweep {
            removed_blobs: local.removed_blobs,
            removed_bytes: local.removed_bytes,
            walks: local.walks,
            trash_files: local.trash.files,
            trash_bytes: local.trash.bytes,
        }),
        paused_reason: status.cluster.paused,
    }
}

/// Converts the result of a garbage collection round to its protobuf message.
pub fn round_reply(round: GcRound) -> wire::GcRound {
    wire::GcRound {
        collected_manifests: round.collected_manifests,
        purged_manifests: round.purged_manifests,
        removed_links: round.removed_links,
        condemned_blobs: round.condemned_blobs,
        deleted_blobs: round.deleted_blobs,
        blob_bytes: round.blob_bytes,
        copy_bytes: round.copy_bytes,
        removed_repositories: round.removed_repositories,
        verified_manifests: round.verified_manifests,
        unverified_blobs: round.unverified_blobs,
        held_blobs: round.held_blobs,
        kept_for_backup: round.kept_for_backup,
        is_more_due: round.is_more_due,
        disagreement: round.disagreement,
    }
}

/// Returns three labels for a dry run: the kind of object, what happens to it next, and the reason.
fn step_words(step: DueStep) -> (&'static str, &'static str, &'static str) {
    match step {
        DueStep::PurgeManifest => (
            "deleted manifest",
            "purged",
            "the manifest was deleted, but can still be restored",
        ),
        DueStep::DeleteHeldBlob => (
            "blob",
            "deleted",
            "only deleted manifests use this blob, and they can still be restored",
        ),
        DueStep::RemoveLink => (
            "link",
            "removed",
            "no manifest in the repository uses this blob",
        ),
        DueStep::CondemnBlob => (
            "unlinked blob",
            "condemned",
            "no repository contains this blob",
        ),
        DueStep::DeleteBlob => (
            "condemned blob",
            "deleted",
            "no repository contains this blob, and it is scheduled for deletion",
        ),
        DueStep::RemoveRepository => ("repository", "removed", "the repository is empty"),
    }
}

/// Converts an object that a dry run found to its protobuf message.
pub fn candidate(candidate: Candidate) -> wire::GcCandidate {
    match candidate {
        Candidate::Untagged { unneeded, due_at } => wire::GcCandidate {
            kind: "manifest".to_owned(),
            digest: unneeded.manifest.digest.to_string(),
            repository: unneeded.repository.to_string(),
            size_bytes: unneeded.size_bytes,
            next_step: "deleted".to_owned(),
            reason: if unneeded.lost_subject {
                "the image that this artifact is attached to was deleted".to_owned()
            } else {
                "the manifest is untagged, and nothing references it".to_owned()
            },
            due_ms: due_at.0,
            copies: 0,
        },
        Candidate::Due(due) => due_candidate(&due),
    }
}

fn due_candidate(due: &Due) -> wire::GcCandidate {
    let (kind, next_step, reason) = step_words(due.step);
    wire::GcCandidate {
        kind: kind.to_owned(),
        digest: due
            .digest
            .map(|digest| digest.to_string())
            .unwrap_or_default(),
        repository: due
            .repository
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        size_bytes: due.size_bytes,
        next_step: next_step.to_owned(),
        reason: reason.to_owned(),
        due_ms: due.due_at.0,
        copies: due.copies,
    }
}

/// Converts a deleted manifest to its protobuf message. `undelete_ms` is how long after its deletion a manifest can be
/// restored.
pub fn deleted_manifest(
    (repository, deleted): (RepositoryName, DeletedManifest),
    undelete_ms: u64,
) -> wire::DeletedManifest {
    let record = deleted.record;
    wire::DeletedManifest {
        repository: repository.to_string(),
        digest: deleted.digest.to_string(),
        media_type: record.manifest.media_type.as_str().to_owned(),
        size_bytes: record.manifest.size_bytes,
        tags: record.tags.iter().map(ToString::to_string).collect(),
        deleted_at_ms: record.deleted_at.0,
        expires_at_ms: record.deleted_at.plus_ms(undelete_ms).0,
    }
}
