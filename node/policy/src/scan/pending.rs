//! Queues scans, and determines whether an image is waiting for a scan that will replace its current result.

use metadata::command::{ChangeResources, Command};
use metadata::policy::image_name;
use metadata::resource::{self, Stored};
use oci::{Digest, Reference, RepositoryName};
use proto::admin::ImageVerdict;
use proto::resource::{ScanRequest, ScanResult, ScanRule};
use registry::content::{ContentError, Result, Source as _};

use super::results::{lender, own_result};
use super::{DAY_MS, Requests, result, show};
use crate::Policies;

/// The delay before a failed scan is retried. The delay doubles with each failure that was caused by the image rather
/// than by the scanner.
const RETRY_MS: u64 = 300_000;
/// The longest time between retries under a rule that has no interval.
const RETRY_MAX_MS: u64 = DAY_MS;

/// The reason why an image is waiting for a scan. A scan counts as pending until it has finished.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pending {
    Requested,
    /// A rule covers the image, and the image has not been scanned in this repository yet.
    First,
    /// A rule covers the image, and its last scan result is outdated (see [`is_outdated`]).
    Rescan,
}

/// Returns true if an image is due for another scan, because a rule's interval has passed or a failed scan should be
/// retried. The daily rescan of a rule without an interval makes no result outdated.
pub(super) fn is_outdated(own: &ScanResult, rules: &[Stored<ScanRule>], now_ms: u64) -> bool {
    scan_after_ms(own, rules, shortest_interval_ms(rules)).is_some_and(|due_ms| due_ms <= now_ms)
}

/// Returns the interval at which a rule rescans images, or `None` if it scans each image only once.
pub fn rescan_ms(rule: &ScanRule) -> Option<u64> {
    let given = Some(rule.interval_ms).filter(|interval_ms| *interval_ms > 0);
    given.or((!rule.scans_once).then_some(DAY_MS))
}

/// Returns the Unix time at which an image is due for its next scan, or `None` if no rule will scan it again.
pub(super) fn next_scan_ms(own: &ScanResult, rules: &[Stored<ScanRule>]) -> Option<u64> {
    scan_after_ms(
        own,
        rules,
        rules.iter().filter_map(|rule| rescan_ms(&rule.body)).min(),
    )
}

fn scan_after_ms(
    own: &ScanResult,
    rules: &[Stored<ScanRule>],
    interval_ms: Option<u64>,
) -> Option<u64> {
    let wait_ms = if own.error.is_empty() || rules.is_empty() {
        interval_ms
    } else {
        let factor = 2_u64.saturating_pow(own.failures.saturating_sub(1));
        Some(
            RETRY_MS
                .saturating_mul(factor)
                .min(interval_ms.unwrap_or(RETRY_MAX_MS)),
        )
    };
    Some(own.attempted_unix_ms.saturating_add(wait_ms?))
}

/// Returns the shortest interval that any of the rules gives.
pub(super) fn shortest_interval_ms(rules: &[Stored<ScanRule>]) -> Option<u64> {
    let intervals = rules.iter().map(|rule| rule.body.interval_ms);
    intervals.filter(|interval_ms| *interval_ms > 0).min()
}

impl Policies {
    /// Returns the reason why a scan of the image is pending, if one is. If the image uses the result from another
    /// repository, a pending scan in that repository counts too.
    fn pending(&self, repository: &RepositoryName, image: &Digest) -> Result<Option<Pending>> {
        let own = self.pending_in(repository, image)?;
        match self.local.look(|view| lender(view, repository, image))? {
            Some(lender) if own.is_none() => self.pending_in(&lender, image),
            _ => Ok(own),
        }
    }

    fn pending_in(&self, repository: &RepositoryName, image: &Digest) -> Result<Option<Pending>> {
        let rules = self.rules(repository)?;
        let key = image_name(repository, image);
        self.local.look(|view| {
            if resource::get::<Requests>(view, &key)?.is_some() {
                return Ok(Some(Pending::Requested));
            } else if rules.scans.is_empty() {
                return Ok(None);
            }
            Ok(match own_result(view, repository, image)? {
                None => Some(Pending::First),
                Some(own) if is_outdated(&own, &rules.scans, self.clock.unix_ms()) => {
                    Some(Pending::Rescan)
                }
                Some(_) => None,
            })
        })
    }

    /// Returns true if a scan of this image, or of a platform of this index, is queued, running or due.
    ///
    /// Call this method before checking the image against the rules. If the rules were checked first, a scan could end
    /// between the two calls, and the outdated result would then look final.
    pub async fn awaits_scan(&self, repository: &RepositoryName, digest: Digest) -> Result<bool> {
        for image in self.images(repository, digest).await? {
            if self.pending(repository, &image)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Policies::inspect`], for clients that poll until scans finish. Once no scan has the state `queued` or
    /// `none`, the response reflects the new results.
    ///
    /// A periodic rescan is not reported as `queued`, because a short scan interval would then keep clients waiting
    /// forever.
    pub async fn inspect_with_queue(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<ImageVerdict> {
        loop {
            let digest = self.local.resolve(repository, reference).await?;
            let mut queued = Vec::new();
            for image in self.images(repository, digest).await? {
                if let Some(Pending::Requested | Pending::First) =
                    self.pending(repository, &image)?
                {
                    queued.push(image);
                }
            }
            let mut verdict = self.inspect(repository, reference).await?;
            // If the digests differ, the tag moved between the two reads, so try again.
            if verdict.digest == digest.to_string() {
                self.mark_queued(repository, &queued, &mut verdict)?;
                return Ok(verdict);
            }
        }
    }

    fn mark_queued(
        &self,
        repository: &RepositoryName,
        queued: &[Digest],
        verdict: &mut ImageVerdict,
    ) -> Result<()> {
        let names = Vec::from_iter(queued.iter().map(Digest::to_string));
        // The response lists only the first platforms of a large index. Make sure that the response includes a platform
        // whose scan is queued, so that the client keeps waiting.
        if let Some(hidden) = queued.first()
            && !verdict.scans.iter().any(|one| names.contains(&one.digest))
        {
            let now_ms = self.clock.unix_ms();
            let scan = self
                .local
                .look(|view| show(view, repository, hidden, now_ms))?;
            verdict.scans.push(scan);
        }
        for scan in &mut verdict.scans {
            if names.contains(&scan.digest) && scan.state != "none" {
                "queued".clone_into(&mut scan.state);
            }
        }
        Ok(())
    }

    /// Requests a scan of an image, or of the platforms of an index, whether or not a rule covers it.
    pub async fn request_scan(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<()> {
        let images = self
            .images(repository, self.local.resolve(repository, reference).await?)
            .await?;
        if self.has_scanner() && images.is_empty() {
            return Err(ContentError::Invalid(format!(
                "cannot scan {reference}: it is neither a container image nor an index with an \
                 image that is stored here. If the repository is a pull-through cache, pull the \
                 image first"
            )));
        }
        let requests = images
            .into_iter()
            .map(|image| (image, ScanRequest::default()));
        self.enqueue(repository, requests.collect()).await
    }

    /// Queues a scan for each platform of the image that has no current, successful result. Requested scans run before
    /// those of newly pushed images and of the periodic pass.
    pub async fn ensure_scan(&self, repository: &RepositoryName, digest: Digest) -> Result<()> {
        let mut wanted = Vec::new();
        for image in self.images(repository, digest).await? {
            let pending = self.pending(repository, &image)?;
            let is_wanted = match pending {
                Some(Pending::Requested) => false,
                Some(Pending::First | Pending::Rescan) => true,
                // Ignore the back-off after a failed scan, because the cause may have been fixed.
                None => {
                    let result = self.local.look(|view| result(view, repository, &image))?;
                    result.scanned_unix_ms == 0 || (!result.error.is_empty() && self.has_scanner())
                }
            };
            if is_wanted {
                let wants_first_scan = pending == Some(Pending::First);
                wanted.push((image, ScanRequest { wants_first_scan }));
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        self.enqueue(repository, wanted).await
    }

    pub(super) async fn enqueue(
        &self,
        repository: &RepositoryName,
        requests: Vec<(Digest, ScanRequest)>,
    ) -> Result<()> {
        if !self.has_scanner() {
            return Err(ContentError::Invalid(
                "no scanner is configured; set scan.trivy on every node".to_owned(),
            ));
        }
        let puts = requests.into_iter().map(|(digest, request)| {
            resource::put_command::<Requests>(&image_name(repository, &digest), request, None)
        });
        let command = ChangeResources {
            puts: puts.collect::<std::result::Result<_, _>>()?,
            deletes: Vec::new(),
        };
        self.local
            .propose(Command::ChangeResources(command))
            .await
            .map(drop)
    }
}
