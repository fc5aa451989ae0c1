//! Finds the scan results that a repository would soon replace, so that a release does not pass on one of them.

use metadata::policy::image_name;
use metadata::view::MetadataView;
use metadata::{difference, query, resource};
use mirror::Result;
use oci::{Digest, RepositoryName};
use proto::resource::{ScanRequest, ScanResult};

use super::pending::shortest_interval_ms;
use super::results::own_result;
use super::{DAY_MS, Database, Read, Requests, result};
use crate::Policies;

/// A release accepts the outcome of a scan that ended this recently, even a failure, instead of requesting another. It would
/// otherwise repeat a failing scan forever.
const RECENT_MS: u64 = 60_000;

/// The progress of the scans that a release needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Refresh {
    /// True if a scan is still queued or running.
    pub is_pending: bool,
    /// The error of a scan that has just failed.
    pub error: Option<String>,
}

impl Policies {
    /// Returns true if the scanner has a newer database than the one that `result` was made with.
    fn has_newer_database(&self, view: &dyn MetadataView, result: &ScanResult) -> Read<bool> {
        if let Some((name, reference)) = self.scan_database() {
            let digest = difference::resolve(view, name, reference)?;
            let manifest = digest.map(|digest| query::parsed_manifest(view, name, &digest));
            let layer = manifest
                .transpose()?
                .flatten()
                .and_then(|manifest| Some(manifest.layers().first()?.digest));
            return Ok(layer.is_some_and(|layer| layer.to_string() != result.database_digest));
        }
        // Trivy downloads its database itself, and replaces it once a day.
        let latest = resource::get::<Database>(view, resource::SINGLETON)?;
        Ok(
            latest.is_some_and(|latest| latest.body.built_unix_ms > result.database_unix_ms)
                || result.scanned_unix_ms.saturating_add(DAY_MS) <= self.clock.unix_ms(),
        )
    }

    /// Returns true if the result that `repository` uses for one platform is overdue under its rules, or is borrowed from a scan
    /// with an older database. Returns `None` if there is no result.
    fn is_stale(&self, repository: &RepositoryName, image: &Digest) -> Result<Option<bool>> {
        let interval_ms = shortest_interval_ms(&self.rules(repository)?.scans);
        self.local.look(|view| {
            let own = own_result(view, repository, image)?;
            let is_borrowed = own.is_none();
            let used = own.map_or_else(|| result(view, repository, image), Ok)?;
            if used.scanned_unix_ms == 0 {
                return Ok(None);
            }
            let age_ms = self.clock.unix_ms().saturating_sub(used.scanned_unix_ms);
            let is_overdue = interval_ms.is_some_and(|interval_ms| age_ms >= interval_ms);
            Ok(Some(
                is_overdue || (is_borrowed && self.has_newer_database(view, &used)?),
            ))
        })
    }

    /// Returns true if the repository serves an image, or a platform of an index, on a result that its own scan will soon
    /// replace with a possibly different one.
    pub async fn rests_on_stale_scan(
        &self,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<bool> {
        for image in self.images(repository, digest).await? {
            if self.is_stale(repository, &image)? == Some(true) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Requests a scan of each platform of an image in `source` for which `target` has a stale result, or none. Call it again
    /// until no scan is pending.
    pub async fn refresh_scans(
        &self,
        source: &RepositoryName,
        digest: Digest,
        target: &RepositoryName,
    ) -> Result<Refresh> {
        let mut refresh = Refresh::default();
        for image in self.images(source, digest).await? {
            if self.is_stale(target, &image)? == Some(false) {
                continue;
            }
            // The target prefers its own result to any other, so only a scan there can replace that.
            let (holder, is_requested, last) = self.local.look(|view| {
                let is_in_target = query::manifest(view, target, &image)?.is_some();
                let holder = if is_in_target { target } else { source };
                let request = resource::get::<Requests>(view, &image_name(holder, &image))?;
                Ok((holder, request.is_some(), own_result(view, holder, &image)?))
            })?;
            match last.filter(|last| !is_requested && self.is_recent(last)) {
                Some(last) if !last.error.is_empty() => refresh.error = Some(last.error),
                // The target cannot use this result, for example because it still has that of a deleted image.
                Some(last)
                    if !self
                        .local
                        .look(|view| self.has_newer_database(view, &last))? => {}
                _ => {
                    refresh.is_pending = true;
                    if !is_requested {
                        self.enqueue(holder, vec![(image, ScanRequest::default())])
                            .await?;
                    }
                }
            }
        }
        Ok(refresh)
    }

    /// Returns true if the last attempt was a moment ago. The nodes' clocks may differ in either direction.
    fn is_recent(&self, result: &ScanResult) -> bool {
        self.clock.unix_ms().abs_diff(result.attempted_unix_ms) < RECENT_MS
    }
}
