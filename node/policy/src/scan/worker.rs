//! The scan job, which scans requested images, newly pushed images and images that are due for a rescan.
//! Pending work is derived from the replicated state, so another node can continue where this one stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::apply::SCANNER;
use metadata::command::{Command, DeleteManifest};
use metadata::keep::Deleter;
use metadata::policy::{image_name, parse_image_name};
use metadata::query;
use metadata::resource;
use metadata::view::MetadataView;
use oci::{Algorithm, Descriptor, Digest, MediaType, Reference, RepositoryName, media_type};
use proto::resource::{ScanDatabase, ScanResult};
use registry::content::{ContentError, Destination as _, Document, Result, Source as _, optional};
use runtime::{Job, JobProgress, Shutdown};
use serde_json::json;

use super::ScannerOptions;
use super::attempts::{self, Attempt, Attempts};
use super::due::Image;
use super::queue::{BATCH, Queue};
use super::results::{is_unchanged, own_result, store_command};
use super::share::Share;
use super::trivy::{Reports, ScanError, Trivy};
use super::{Database, Read, Requests, STALE_DATABASE_MS, Scans};
use crate::Policies;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ROUND_RETRY: Duration = Duration::from_secs(5);
/// A round runs at most this many scans for each parallel scan slot. Failures are reported after each round.
const ROUND_SCANS: usize = 4;
const REFERRERS_MAX: usize = 1000;
/// The number of reports that a scan attaches: the findings and the SBOM.
const REPORTS: usize = 2;
const REPORT_TYPE: &str = "application/vnd.aquasec.trivy.report+json";
const SBOM_TYPE: &str = "application/vnd.cyclonedx+json";
const OURS: &str = "dev.argosy.scanner";

#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Cluster(#[from] ContentError),
    #[error("{0}: {1}")]
    Image(String, String),
    #[error(
        "scan rules exist, but this node has no scanner configured; set scan.trivy on every node"
    )]
    NoScanner,
}

impl Policies {
    pub(crate) async fn scan_forever(self: Arc<Self>, work: Shutdown) {
        let scanner = self.options.map(|options| options.scanner.clone());
        scanner
            .rerun(|scanner| self.scan_with(scanner, &work))
            .await;
    }

    async fn scan_with(self: &Arc<Self>, scanner: Arc<Option<ScannerOptions>>, work: &Shutdown) {
        let log = self.local.log.clone();
        let mut job = Job::new(work, "scans", "scan images", POLL_INTERVAL)
            .on_leader(move || Share::current(&*log).is_some())
            .retrying(ROUND_RETRY, ROUND_RETRY);
        let Some(options) = &*scanner else {
            loop {
                job.run(self.with_share(async |share| self.fail_requests(share).await))
                    .await;
                job.run_next_in(ROUND_RETRY);
            }
        };
        let trivy = Trivy::new(options.clone(), self.local.clone());
        let (mut queue, mut failed, progress) = (Queue::default(), BTreeSet::new(), job.progress());
        loop {
            let round = self.with_share(async |share| {
                queue.assign(share);
                self.fail_interrupted(share).await?;
                let images = self
                    .scan_round((&trivy, work), &mut queue, options.parallel, &progress)
                    .await?;
                let is_busy = !images.is_empty();
                self.check_failures(&mut failed, images)?;
                Ok(is_busy)
            });
            match job.run(round).await {
                // Resetting the queue starts a new pass over all images, which finds the scans that the interrupted round
                // dropped.
                None | Some(Ok(None) | Err(RoundError::Cluster(_))) => {
                    (queue, failed) = Default::default()
                }
                Some(Ok(Some(true))) => job.run_next_in(Duration::ZERO),
                _ if queue.has_work() => job.run_next_in(Duration::ZERO),
                _ => job.run_next_in(POLL_INTERVAL),
            }
        }
    }

    /// Runs `round` for this node's share. Returns `None` as soon as the share changes, so that the node which takes an
    /// image over does not mistake a running scan for one that has crashed.
    async fn with_share<T>(
        &self,
        round: impl AsyncFnOnce(&Share) -> std::result::Result<T, RoundError>,
    ) -> std::result::Result<Option<T>, RoundError> {
        let current = || Share::current(&*self.local.log);
        let Some(share) = current() else {
            return Ok(None);
        };
        let changed = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if current().as_ref() != Some(&share) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            outcome = round(&share) => outcome.map(Some),
            () = changed => Ok(None),
        }
    }

    /// Scans a few images, and returns them. Each image is chosen only when a scan can start, so that a new request waits
    /// for no more than the running scans and one rescan.
    async fn scan_round(
        &self,
        scanner: (&Trivy, &Shutdown),
        queue: &mut Queue,
        parallel: usize,
        progress: &JobProgress,
    ) -> Result<BTreeSet<Image>> {
        let mut taken = BTreeSet::new();
        let images = stream::try_unfold((queue, &mut taken), async |(queue, taken)| {
            if taken.len() >= parallel * ROUND_SCANS {
                return Ok(None);
            }
            let image = self.next_image(queue, taken).await?;
            queue.due.report(progress);
            taken.extend(image.clone());
            Ok(image.map(|image| (image, (queue, taken))))
        });
        images
            .try_for_each_concurrent(parallel, |image| self.scan(Ok(scanner), image))
            .await?;
        Ok(taken)
    }

    /// Returns an error if the scanner has failed on an image that a scan rule covers. Failures that the image itself
    /// caused are ignored. An image stays in `failed` until a new scan succeeds or the image no longer needs a scan.
    fn check_failures(
        &self,
        failed: &mut BTreeSet<Image>,
        scanned: BTreeSet<Image>,
    ) -> std::result::Result<(), RoundError> {
        let mut outcome = Ok(());
        for (name, digest) in std::mem::take(failed).into_iter().chain(scanned) {
            let result = self.local.look(|view| {
                Ok(query::manifest(view, &name, &digest)?.and(own_result(view, &name, &digest)?))
            })?;
            if let Some(result) =
                result.filter(|result| !result.error.is_empty() && !result.is_unscannable)
                && !self.rules(&name)?.scans.is_empty()
                && failed.len() < BATCH
            {
                outcome = outcome.and(Err(RoundError::Image(
                    image_name(&name, &digest),
                    result.error,
                )));
                failed.insert((name, digest));
            }
        }
        outcome
    }

    /// Counts a failure for each scan that ended with its node, so that the image waits for its back-off.
    async fn fail_interrupted(&self, share: &Share) -> Result<()> {
        for (name, digest) in attempts::interrupted(&self.local, share).await? {
            let deletion = resource::delete::<Attempts>(&image_name(&name, &digest), None);
            let reason = "a node failed while it scanned the image, perhaps for lack of memory";
            self.scan(
                Err(ScanError::Unscannable(reason.to_owned())),
                (name, digest),
            )
            .await?;
            drop(self.local.propose(deletion).await?);
        }
        Ok(())
    }

    /// Marks queued scan requests as failed, because this node has no scanner. Another node accepted the requests,
    /// and clients may be waiting for the results.
    async fn fail_requests(&self, share: &Share) -> std::result::Result<(), RoundError> {
        let requests = self
            .local
            .look(|view| resource::list::<Requests>(view, "", None, BATCH))?;
        for image in requests
            .iter()
            .filter_map(|request| parse_image_name(&request.name))
            .filter(|(name, _)| share.covers(name))
        {
            let error = ScanError::Failed(format!(
                "node {} has no scan.trivy",
                self.local.log.node_id()
            ));
            self.scan(Err(error), image).await?;
        }
        // An owner's scan rule must not make the whole cluster's health check fail. The owner is warned about the missing
        // scanner when they save the rule.
        let first_of_admin = |view: &dyn MetadataView| {
            resource::select::<Scans, _>(view, None, 1, |rule| (!rule.body.by_owner).then_some(()))
        };
        let rules = self.local.scan(first_of_admin).await?;
        rules.is_empty().then_some(()).ok_or(RoundError::NoScanner)
    }

    /// Scans one image and stores the result. If the scan fails, its error is stored alongside the findings of the last
    /// successful scan. If `scanner` is an error, that error is stored instead. Returns an error only if reading or writing
    /// the cluster's state fails.
    async fn scan(
        &self,
        scanner: std::result::Result<(&Trivy, &Shutdown), ScanError>,
        (name, digest): Image,
    ) -> Result<()> {
        let (key, local) = (
            image_name(&name, &digest),
            self.local.acting_as(SCANNER.to_owned()),
        );
        let request = local.look(|view| resource::get::<Requests>(view, &key))?;
        let before = local.look(|view| own_result(view, &name, &digest))?;
        let is_satisfied = before.is_some()
            && request
                .as_ref()
                .is_some_and(|one| one.body.wants_first_scan);
        if !is_satisfied
            && let Some(image) = optional(local.manifest(&name, &Reference::Digest(digest)).await)?
        {
            let (attempt, scanned) = match scanner {
                Ok((trivy, work)) => (
                    Some(Attempt::begin(&local, work, &key).await?),
                    trivy.scan(&name, &image).await,
                ),
                Err(error) => (None, Err(error)),
            };
            let now_ms = self.clock.unix_ms();
            let mut result = match scanned {
                Ok((result, reports)) => {
                    if self.needs_reports(&name, &digest, &result)?
                        && let Err(error) = attach(&local, &name, &image, reports).await
                    {
                        tracing::warn!(repository = %name, %digest, %error, "failed to store the reports of a scan");
                    }
                    note_database(&local, result.database_unix_ms, now_ms).await?;
                    ScanResult {
                        scanned_unix_ms: now_ms,
                        ..result
                    }
                }
                Err(error) => {
                    tracing::warn!(repository = %name, %digest, %error, "failed to scan an image");
                    with_failure(before.unwrap_or_default(), &error)
                }
            };
            result.attempted_unix_ms = now_ms;
            Box::pin(self.announce_result(&name, digest, &result)).await?;
            let command = local.look(|view| store_command(view, &key, result))??;
            drop(local.propose(command).await?);
            if let Some(attempt) = attempt {
                attempt.end().await?;
            }
        }
        if let Some(request) = request {
            // Delete the request only if its revision is unchanged, so that a new request made during the scan stays
            // queued.
            drop(
                local
                    .propose(resource::delete::<Requests>(&key, Some(request.revision)))
                    .await?,
            );
        }
        Ok(())
    }

    /// Returns true if the reports of a successful scan should be attached to the image, because its findings have changed
    /// or a report is missing.
    fn needs_reports(
        &self,
        name: &RepositoryName,
        digest: &Digest,
        result: &ScanResult,
    ) -> Result<bool> {
        // A pull-through cache must contain only content from its upstream.
        if self.cache.cached_target(name)?.is_some() {
            return Ok(false);
        }
        self.local.look(|view| {
            let reports = reports_of(view, name, digest)?;
            Ok(reports.len() != REPORTS || !is_unchanged(view, &image_name(name, digest), result)?)
        })
    }
}

/// Returns the reports that scans have attached to an image, among its first referrers.
fn reports_of(view: &dyn MetadataView, name: &RepositoryName, image: &Digest) -> Read<Vec<Digest>> {
    let (mut reports, mut seen) = (Vec::new(), 0);
    query::visit_referrers(view, name, image, None, None, |one| {
        reports.extend(one.annotations.contains_key(OURS).then_some(one.digest));
        seen += 1;
        Ok(seen < REFERRERS_MAX)
    })?;
    Ok(reports)
}

/// Adds a failed attempt to an image's result. Only failures that the image caused lengthen the back-off, so that scans
/// resume soon after a broken scanner is repaired.
pub(super) fn with_failure(before: ScanResult, error: &ScanError) -> ScanResult {
    let is_unscannable = matches!(error, ScanError::Unscannable(_));
    ScanResult {
        is_unscannable,
        failures: if is_unscannable {
            before.failures.saturating_add(1)
        } else {
            0
        },
        error: format!("{:.1000}", error.to_string()),
        ..before
    }
}

async fn note_database(
    local: &registry::content::Local,
    built_unix_ms: u64,
    now_ms: u64,
) -> Result<()> {
    let is_stale = built_unix_ms > 0 && now_ms.saturating_sub(built_unix_ms) > STALE_DATABASE_MS;
    let (used, known) = (
        ScanDatabase {
            built_unix_ms,
            is_stale,
        },
        local.look(|view| resource::get::<Database>(view, resource::SINGLETON))?,
    );
    if known.map(|known| known.body).unwrap_or_default() != used {
        drop(
            local
                .propose(resource::put::<Database>(resource::SINGLETON, used, None)?)
                .await?,
        );
    }
    Ok(())
}

/// Stores the reports as referrers of the image, and deletes the reports of earlier scans.
async fn attach(
    local: &registry::content::Local,
    name: &RepositoryName,
    image: &Document,
    reports: Reports,
) -> Result<()> {
    let store = async |media_type: &str, bytes: Bytes| {
        let blob = Descriptor::new(
            MediaType::parse(media_type)?,
            Digest::of(Algorithm::Sha256, &bytes),
            bytes.len() as u64,
        );
        if !local.claim_blob(name, &blob.digest, None).await? {
            local
                .put_blob(name, &blob, stream::iter([Ok(bytes)]).boxed())
                .await?;
        }
        Ok::<_, ContentError>(blob)
    };
    let (config, mut stored) = (
        store(media_type::OCI_EMPTY, Bytes::from_static(b"{}")).await?,
        Vec::new(),
    );
    for (artifact_type, bytes) in [(REPORT_TYPE, reports.report), (SBOM_TYPE, reports.sbom)] {
        let body = json!({
            "schemaVersion": 2,
            "mediaType": media_type::OCI_MANIFEST,
            "artifactType": artifact_type,
            "config": config,
            "layers": [store(artifact_type, bytes).await?],
            "subject": Descriptor::new(image.media_type.clone(), image.digest, image.body.len() as u64),
            "annotations": { OURS: "trivy" },
        });
        let document = Document::check(None, None, body.to_string().into())?;
        local.put_manifest(name, &document, None).await?;
        stored.push(document.digest);
    }
    for digest in local.look(|view| reports_of(view, name, &image.digest))? {
        if !stored.contains(&digest) {
            drop(
                local
                    .delete(
                        Deleter::Pruning,
                        Command::DeleteManifest(DeleteManifest {
                            repository: name.clone(),
                            digest,
                        }),
                    )
                    .await?,
            );
        }
    }
    Ok(())
}
