//! Commits a snapshot import to the Raft log.

use std::sync::Arc;
use std::time::Duration;

use metadata::command::{Command, Publish, PutManifest};
use metadata::ids::LogIndex;
use metadata::resource::{self, ABSENT, Invalid};
use metadata::response::{Rejection, Response};
use proto::resource::SnapshotRecord;

use super::kinds::{self, Imports};
use super::report::{ImportReport, ImportStatus, obstacle};
use super::verdict::{Job, Verdict};
use super::{RECORDS_MAX, Snapshots, records, tags};
use crate::change::replanning;
use crate::{AdminError, Result, blocking};

const PRUNED_PER_ENTRY: usize = 256;
/// The timeout for committing one log entry of an import. It is long because the largest entries take seconds to apply.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(300);

impl Snapshots {
    /// Commits all tag changes of the import in one log entry. If a tag or resource changes concurrently, the entry is
    /// rejected and planned again.
    pub(super) async fn commit(
        &self,
        job: &Arc<Job>,
        manifests: Vec<PutManifest>,
    ) -> Result<ImportReport> {
        if let Some(set) = &job.set {
            let verdict = self.judge(job).await?;
            if let Some(status) = obstacle(job, &verdict) {
                return Ok(ImportReport::of(job, verdict, status));
            }
            self.stage_set(set, &verdict).await?;
        }
        replanning(|| self.try_commit(job, &manifests)).await
    }

    async fn try_commit(
        &self,
        job: &Arc<Job>,
        manifests: &[PutManifest],
    ) -> Result<Option<ImportReport>> {
        let verdict = self.judge(job).await?;
        if let Some(status) = obstacle(job, &verdict) {
            return Ok(Some(ImportReport::of(job, verdict, status)));
        }
        let command = Publish {
            removes_tags: false,
            manifests: manifests.to_vec(),
            removed: Vec::new(),
            restored: Vec::new(),
            repositories: tags::updates(&verdict.tags),
            planned_at: verdict.planned_at,
            record: verdict
                .signer
                .as_ref()
                .map(|signer| record(job, signer, verdict.planned_at, self.admin.now_ms()))
                .transpose()?,
        };
        let published = if command.manifests.is_empty()
            && command.repositories.is_empty()
            && command.record.is_none()
        {
            Ok(verdict.planned_at)
        } else {
            self.publish(command, &verdict).await
        };
        let published = match published {
            Err(AdminError::Conflict) => return Ok(None),
            published => published?,
        };
        mirror::selection::note_selections(&self.local(verdict.subject()), &verdict.selections)
            .await?;
        if let Some(set) = &job.set {
            self.store_set(set, &verdict.subject()).await?;
        }
        let (mut verdict, revision) = self.prune(job, verdict, published).await?;
        self.forget_old_imports().await;

        let lagging = self.admin.peers.await_revision(revision).await.into_iter();
        verdict.warnings.extend(lagging.map(|node| {
            format!(
                "node {node} did not confirm the import, and will show the imported tags once it \
                 has caught up"
            )
        }));
        Ok(Some(ImportReport {
            revision,
            ..ImportReport::of(job, verdict, ImportStatus::Imported)
        }))
    }

    pub(super) fn local(&self, subject: String) -> registry::content::Local {
        registry::content::Local {
            log: self.admin.log.clone(),
            registry: self.registry.clone(),
            subject,
        }
    }

    /// Deletes the pruned manifests after the tags were committed at `revision`. If this fails, repeating the import
    /// completes the pruning.
    async fn prune(
        &self,
        job: &Arc<Job>,
        verdict: Verdict,
        mut revision: LogIndex,
    ) -> Result<(Verdict, LogIndex)> {
        if verdict.pruned.is_empty() {
            return Ok((verdict, revision));
        }
        self.admin
            .log
            .wait_applied(revision, runtime::now() + PUBLISH_TIMEOUT)
            .await?;
        // Recompute which manifests to prune, because a newly imported index may reference an old manifest.
        let (service, job) = (self.clone(), job.clone());
        let (doomed, planned_at, mut verdict) = blocking(move || {
            service
                .admin
                .look(|view| Ok((job.pruned(view, &verdict)?.doomed, view.applied(), verdict)))
        })
        .await?;
        for removed in doomed.chunks(PRUNED_PER_ENTRY) {
            let command = Publish {
                removed: removed.to_vec(),
                planned_at,
                ..Publish::default()
            };
            revision = self.publish(command, &verdict).await.map_err(|error| {
                AdminError::Unavailable(format!(
                    "the tags are imported, but pruning failed: {error}"
                ))
            })?;
        }
        verdict.pruned = doomed;
        Ok((verdict, revision))
    }

    pub(super) async fn publish(&self, command: Publish, verdict: &Verdict) -> Result<LogIndex> {
        let manifests = command.manifests.clone();
        let command = Command::Publish(command).caused_by(verdict.deleter());
        let subject = verdict.subject();
        let proposed = self
            .admin
            .log
            .propose(command, &subject, runtime::now() + PUBLISH_TIMEOUT);
        let outcome = proposed.await?;
        match outcome.response {
            Response::Rejected(Rejection::TooFewCopies { .. }) => {
                self.registry.complete_copies(&manifests).await?;
                Err(AdminError::Conflict)
            }
            Response::Rejected(
                Rejection::PreconditionFailed { .. }
                | Rejection::StaleResource { .. }
                | Rejection::Kept(_),
            ) => Err(AdminError::Conflict),
            // Garbage collection deleted a referenced blob or manifest after it was checked. A retry will report it as
            // needed or missing.
            Response::Rejected(rejection @ Rejection::ReferencesUnknown(_)) => {
                Err(AdminError::Unavailable(rejection.to_string()))
            }
            Response::Rejected(Rejection::OutOfBounds) => Err(Invalid(
                "the tag changes do not fit one log entry in Raft; split the snapshot with --repos"
                    .to_owned(),
            )
            .into()),
            Response::Rejected(rejection) => Err(rejection.into()),
            _ => Ok(outcome.index),
        }
    }

    /// Deletes the oldest import records that exceed the limit. Errors are ignored, because the next import tries
    /// again.
    async fn forget_old_imports(&self) {
        let all = self.admin.look(records::<Imports>).unwrap_or_default();
        for stored in all.iter().rev().skip(RECORDS_MAX) {
            let _ = self
                .admin
                .propose(resource::delete::<Imports>(&stored.name, None), "")
                .await;
        }
    }
}

fn record(
    job: &Job,
    signer: &str,
    planned_at: LogIndex,
    now_ms: u64,
) -> Result<metadata::command::PutResource> {
    let record = SnapshotRecord {
        signer: signer.to_owned(),
        maps: job.map.to_strings(),
        imported_unix_ms: now_ms,
        ..kinds::record_of(&job.inventory)
    };
    let name = format!("{}/{planned_at}", job.inventory.id);
    Ok(resource::put_command::<Imports>(
        &name,
        record,
        Some(ABSENT),
    )?)
}
