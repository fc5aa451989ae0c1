//! Scans that are still to come, and will replace the result that an image has now.

use metadata::command::{ChangeResources, Command};
use metadata::policy::{ScanResults, image_name};
use metadata::resource::{self, Stored};
use mirror::{MirrorError, Result, Source as _};
use oci::{Digest, Reference, RepositoryName};
use proto::admin::ImageVerdict;
use proto::resource::{ScanRequest, ScanResult, ScanRule};

use super::results::lender;
use super::{Requests, result, show};
use crate::Policies;

/// A failed scan is tried again after this long.
const RETRY_MS: u64 = 300_000;

/// Why a scan is to come. The reason holds while the scan runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pending {
    Requested,
    /// A rule covers the image, which has no result or only a borrowed one.
    First,
    /// A rule covers the image, and its own result [`is_outdated`].
    Rescan,
}

/// True if the rules that cover an image want it scanned again.
pub(super) fn is_outdated(own: &ScanResult, rules: &[Stored<ScanRule>], now_ms: u64) -> bool {
    let age_ms = now_ms.saturating_sub(own.attempted_unix_ms);
    let is_retried = !own.error.is_empty() && age_ms >= RETRY_MS;
    rules
        .iter()
        .any(|rule| is_retried || (1..=age_ms).contains(&rule.body.interval_ms))
}

impl Policies {
    /// A borrowed result is also replaced by the lender's next scan.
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
            Ok(match resource::get::<ScanResults>(view, &key)? {
                None => Some(Pending::First),
                Some(own) if is_outdated(&own.body, &rules.scans, self.clock.unix_ms()) => {
                    Some(Pending::Rescan)
                }
                Some(_) => None,
            })
        })
    }

    /// True if a scan of this stored image, or of a platform of this index, is queued, running or due by a rule.
    ///
    /// Call it before asking for a verdict: a scan may end between the two calls.
    pub async fn awaits_scan(&self, repository: &RepositoryName, digest: Digest) -> Result<bool> {
        for image in self.images(repository, digest).await? {
            if self.pending(repository, &image)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// [`Policies::inspect`] for clients that poll: unless a scan is `queued` or `none`, the refusal rests on the results that
    /// they waited for. A rescan that is merely due is not `queued`, or a short interval would keep them waiting for ever.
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
            // Otherwise the tag has just moved.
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
        // A verdict shows only the first platforms of a large index.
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

    /// Has the leader scan an image, or the platforms of an index, whether or not a rule covers it.
    pub async fn request_scan(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<()> {
        let images = self
            .images(repository, self.local.resolve(repository, reference).await?)
            .await?;
        if self.has_scanner() && images.is_empty() {
            return Err(MirrorError::Invalid(format!(
                "{reference} is no container image, and lists none that is stored here; a cache fetches a platform at its first pull"
            )));
        }
        self.enqueue(repository, &images).await
    }

    /// Queues the scans that a client must wait for, and that would not start soon by themselves.
    pub async fn ensure_scan(&self, repository: &RepositoryName, digest: Digest) -> Result<()> {
        let mut wanted = Vec::new();
        for image in self.images(repository, digest).await? {
            let is_wanted = match self.pending(repository, &image)? {
                Some(Pending::Requested) => false,
                // Fail now instead of timing out.
                Some(Pending::First) => !self.has_scanner(),
                // The leader's walk may take minutes to get there.
                Some(Pending::Rescan) => true,
                // Also after a failure, whose cause may be gone.
                None => {
                    let result = self.local.look(|view| result(view, repository, &image))?;
                    result.scanned_unix_ms == 0
                }
            };
            if is_wanted {
                wanted.push(image);
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        self.enqueue(repository, &wanted).await
    }

    async fn enqueue(&self, repository: &RepositoryName, images: &[Digest]) -> Result<()> {
        if !self.has_scanner() {
            return Err(MirrorError::Invalid(
                "no scanner is configured; set scan.trivy on every node".to_owned(),
            ));
        }
        let puts = images.iter().map(|digest| {
            resource::put_command::<Requests>(&image_name(repository, digest), ScanRequest {}, None)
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
