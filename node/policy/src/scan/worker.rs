//! The leader's scan job, which scans requested images, newly pushed images and images that are due for a rescan.
//! Pending work is derived from the replicated state, so a new leader continues where the old one stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::apply::SCANNER;
use metadata::command::{Command, DeleteManifest};
use metadata::event;
use metadata::keep::Deleter;
use metadata::policy::{ScanResults, image_name, parse_image_name};
use metadata::query;
use metadata::{log, resource};
use mirror::{Destination as _, Document, MirrorError, Result, Source as _, optional};
use oci::{Algorithm, Descriptor, Digest, MediaType, Reference, RepositoryName, media_type};
use proto::resource::{ScanDatabase, ScanResult};
use runtime::{Job, Shutdown};
use serde_json::json;

use super::due::{DueImages, Image};
use super::trivy::{Reports, ScanError, Trivy};
use super::{Database, Requests, STALE_DATABASE_MS, Scans};
use crate::Policies;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ROUND_RETRY: Duration = Duration::from_secs(5);
const BATCH: usize = 64;
const REPORT_TYPE: &str = "application/vnd.aquasec.trivy.report+json";
const SBOM_TYPE: &str = "application/vnd.cyclonedx+json";
const OURS: &str = "dev.argosy.scanner";

#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Cluster(#[from] MirrorError),
    #[error("{0}: {1}")]
    Image(String, String),
    #[error(
        "scan rules exist, but the leader has no scanner configured; set scan.trivy on every node"
    )]
    NoScanner,
}

#[derive(Default)]
struct Queue {
    /// The cursor of the last event that was handled. If `None`, only future events are handled.
    events: Option<u64>,
    failed: BTreeSet<Image>,
    due: DueImages,
}

impl Policies {
    pub(crate) async fn scan_forever(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "scans", "scan images", POLL_INTERVAL)
            .on_leader(log::leading(&self.local.log))
            .retrying(ROUND_RETRY, ROUND_RETRY);
        let Some(options) = &self.options.scanner else {
            loop {
                job.run(self.fail_requests()).await;
                job.run_next_in(ROUND_RETRY);
            }
        };
        let (trivy, mut queue) = (
            Trivy::new(options.clone(), self.local.clone()),
            Queue::default(),
        );
        loop {
            let round = self.scan_round(&trivy, &mut queue, options.parallel);
            let outcome = job.run(round).await;
            // The outcome is `None` if this node has lost leadership. Only the leader reports a backlog.
            if outcome.is_some() {
                queue.due.report(&job.progress());
            }
            match outcome {
                // Resetting the queue starts a new pass over all images, which finds the scans that the interrupted
                // round dropped.
                None | Some(Err(RoundError::Cluster(_))) => queue = Queue::default(),
                _ if queue.due.has_work() => job.run_next_in(Duration::ZERO),
                _ => job.run_next_in(POLL_INTERVAL),
            }
        }
    }

    /// Scans the next batch of images. After a scan fails for an image that a rule covers, every round returns an error
    /// until a new scan of that image succeeds or is no longer needed. Failures that the image itself caused are
    /// ignored.
    async fn scan_round(
        &self,
        trivy: &Trivy,
        queue: &mut Queue,
        parallel: usize,
    ) -> std::result::Result<(), RoundError> {
        let images = self.next_images(queue, parallel).await?;
        stream::iter(images.clone())
            .map(Ok)
            .try_for_each_concurrent(parallel, |image| self.scan(Some(trivy), image))
            .await?;
        let mut outcome = Ok(());
        for (name, digest) in std::mem::take(&mut queue.failed).into_iter().chain(images) {
            let key = image_name(&name, &digest);
            let result = self.local.look(|view| {
                Ok(query::manifest(view, &name, &digest)?
                    .and(resource::get::<ScanResults>(view, &key)?))
            })?;
            if let Some(result) =
                result.filter(|result| !result.body.error.is_empty() && !result.body.is_unscannable)
                && !self.rules(&name)?.scans.is_empty()
                && queue.failed.len() < BATCH
            {
                outcome = outcome.and(Err(RoundError::Image(key, result.body.error)));
                queue.failed.insert((name, digest));
            }
        }
        outcome
    }

    /// Marks queued scan requests as failed, because this leader has no scanner. Another node accepted the requests,
    /// and clients may be waiting for the results.
    async fn fail_requests(&self) -> std::result::Result<(), RoundError> {
        let requests = self
            .local
            .look(|view| resource::list::<Requests>(view, "", None, BATCH))?;
        for image in requests
            .iter()
            .filter_map(|request| parse_image_name(&request.name))
        {
            self.scan(None, image).await?;
        }
        let rules = self
            .local
            .look(|view| resource::list::<Scans>(view, "", None, 1))?;
        rules.is_empty().then_some(()).ok_or(RoundError::NoScanner)
    }

    /// Returns the next images to scan. Requested and newly pushed images come first. The periodic pass returns at most
    /// `few` images at a time, so that it does not delay them.
    async fn next_images(&self, queue: &mut Queue, few: usize) -> Result<BTreeSet<Image>> {
        let is_new = |event: &event::Event| {
            matches!(
                event.action.as_str(),
                "manifest.push" | "manifest.restore" | "tag.set" | "tag.restore"
            )
        };
        let (requests, pushed) = self.local.look(|view| {
            Ok((
                resource::list::<Requests>(view, "", None, BATCH)?,
                event::after(
                    view,
                    queue.events.unwrap_or(event::chain(view)?.last),
                    BATCH,
                    is_new,
                )?,
            ))
        })?;
        let mut images: BTreeSet<Image> = requests
            .iter()
            .filter_map(|request| parse_image_name(&request.name))
            .collect();
        queue.events = Some(pushed.cursor);
        for (name, digest) in pushed.events.iter().filter_map(|event| {
            Some((
                event::repository(event)?,
                Digest::parse(&event.digest).ok()?,
            ))
        }) {
            if !self.rules(&name)?.scans.is_empty() {
                for digest in self.images(&name, digest).await? {
                    if self.due_since_ms(&name, digest).await?.is_some() {
                        images.insert((name.clone(), digest));
                    }
                }
            }
        }
        if images.is_empty() {
            images = self.next_due(&mut queue.due, few).await?;
        }
        Ok(images)
    }

    /// Scans one image and stores the result. If the scan fails, its error is stored alongside the findings of the last
    /// successful scan. Returns an error only if reading or writing the cluster's state fails.
    async fn scan(&self, trivy: Option<&Trivy>, (name, digest): Image) -> Result<()> {
        let (key, local) = (
            image_name(&name, &digest),
            self.local.acting_as(SCANNER.to_owned()),
        );
        let request = local.look(|view| resource::get::<Requests>(view, &key))?;
        if let Some(image) = optional(local.manifest(&name, &Reference::Digest(digest)).await)? {
            let scanned = match trivy {
                Some(trivy) => trivy.scan(&name, &image).await,
                None => Err(ScanError::Failed("the leader has no scan.trivy".to_owned())),
            };
            let now_ms = self.clock.unix_ms();
            let result = match scanned {
                Ok((result, reports)) => {
                    // Do not attach reports in a pull-through cache, which must contain only content from its upstream.
                    if self.cache.cached_target(&name)?.is_none()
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
                    let before = local.look(|view| resource::get::<ScanResults>(view, &key))?;
                    ScanResult {
                        is_unscannable: matches!(error, ScanError::Unscannable(_)),
                        error: format!("{:.1000}", error.to_string()),
                        ..before.map(|stored| stored.body).unwrap_or_default()
                    }
                }
            };
            drop(
                local
                    .propose(resource::put::<ScanResults>(
                        &key,
                        ScanResult {
                            attempted_unix_ms: now_ms,
                            ..result
                        },
                        None,
                    )?)
                    .await?,
            );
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
}

async fn note_database(local: &mirror::Local, built_unix_ms: u64, now_ms: u64) -> Result<()> {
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
    local: &mirror::Local,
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
        Ok::<_, MirrorError>(blob)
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
    for referrer in
        local.look(|view| query::referrers(view, name, &image.digest, None, None, 1000))?
    {
        if referrer.annotations.contains_key(OURS) && !stored.contains(&referrer.digest) {
            drop(
                local
                    .delete(
                        Deleter::Pruning,
                        Command::DeleteManifest(DeleteManifest {
                            repository: name.clone(),
                            digest: referrer.digest,
                        }),
                    )
                    .await?,
            );
        }
    }
    Ok(())
}
