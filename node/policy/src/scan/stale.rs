//! Finds stale scan results, so that a release is not approved because of a result that the next scan may overturn.

use std::collections::BTreeMap;

use metadata::policy::image_name;
use metadata::view::MetadataView;
use metadata::{difference, query, resource};
use oci::{Digest, RepositoryName};
use proto::resource::{ScanRequest, ScanResult};
use registry::content::Result;

use super::due::Image;
use super::pending::shortest_interval_ms;
use super::results::own_result;
use super::{DAY_MS, Database, Read, Requests, result};
use crate::Policies;

/// If a scan ended less than this long ago, a release uses the scan's outcome, even if the scan failed, and does not
/// request another scan. Otherwise the release would repeat a failing scan forever.
const RECENT_MS: u64 = 60_000;

/// The progress of the scans that a release needs.
#[derive(Debug, Default)]
pub struct Refresh {
    /// An image whose scan is still queued or running, as `REPOSITORY@DIGEST`.
    pub pending: Option<String>,
    /// The images whose scans have failed, each with the error. The list is complete only if no scan is pending.
    pub failures: Vec<(String, String)>,
}

/// A platform image whose result is stale or missing, or whose scan is requested already.
struct Wanted {
    is_requested: bool,
    /// The result of the last attempt in the repository where the image will be scanned.
    last: Option<ScanResult>,
}

impl Policies {
    /// Returns true if the scanner has a newer database than the one that `result` was made with.
    fn has_newer_database(&self, view: &dyn MetadataView, result: &ScanResult) -> Read<bool> {
        if let Some((name, reference)) = &self.scan_database() {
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

    /// Returns true if the scan result that `repository` uses for one platform image is stale. A result is stale if a
    /// rescan is overdue under the repository's rules, or if the result is borrowed from another repository and was
    /// made with an older database. Returns `None` if there is no result.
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

    /// Returns true if the scan result that the repository uses for the image, or for any platform of an index, is stale.
    /// The repository's next scan may then give a different result.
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

    /// Returns the platform images of a release whose scan result is stale or missing. Each image is keyed by its
    /// digest and by the repository in which it should be scanned.
    async fn wanted_scans(
        &self,
        released: &[(&RepositoryName, Digest, &RepositoryName)],
    ) -> Result<BTreeMap<Image, Wanted>> {
        let mut wanted = BTreeMap::new();
        for &(source, digest, target) in released {
            for image in self.images(source, digest).await? {
                let is_current = self.is_stale(target, &image)? == Some(false);
                // If the target already has the image, scan it there, because a repository's own result takes precedence
                // over a borrowed one.
                let (holder, one) = self.local.look(|view| {
                    let is_in_target = query::manifest(view, target, &image)?.is_some();
                    let holder = if is_in_target { target } else { source };
                    let request = resource::get::<Requests>(view, &image_name(holder, &image))?;
                    let last = own_result(view, holder, &image)?;
                    Ok((
                        holder.clone(),
                        Wanted {
                            is_requested: request.is_some(),
                            last,
                        },
                    ))
                })?;
                // A scan stores its result before it deletes its request. Treat the scan as pending until the request
                // is deleted.
                if !is_current || one.is_requested {
                    wanted.insert((holder, image), one);
                }
            }
        }
        Ok(wanted)
    }

    /// Requests a scan of each platform image of a release, if the scan result that the target repository would use is
    /// stale or missing. Each item of `released` is a source repository, a digest and a target repository. Call this
    /// method repeatedly until no scan is pending.
    pub async fn refresh_scans(
        &self,
        released: &[(&RepositoryName, Digest, &RepositoryName)],
    ) -> Result<Refresh> {
        let (wanted, mut refresh) = (self.wanted_scans(released).await?, Refresh::default());
        // While any scan for the release is under way, do not retry a failed scan, however long ago it failed.
        // Otherwise two scans that both fail slowly would be retried in turn forever.
        let is_under_way = wanted.values().any(|one| {
            one.is_requested || one.last.as_ref().is_some_and(|last| self.is_recent(last))
        });
        for ((name, digest), Wanted { is_requested, last }) in wanted {
            match last.filter(|_| !is_requested && is_under_way) {
                Some(last) if !last.error.is_empty() => {
                    refresh
                        .failures
                        .push((format!("{name}@{digest}"), last.error));
                }
                // A current scan has just succeeded, but the target does not use its result, for example because the
                // target still has its own result from before the image was deleted there. Another scan would not help.
                Some(last)
                    if self.is_recent(&last)
                        && !self
                            .local
                            .look(|view| self.has_newer_database(view, &last))? => {}
                _ => {
                    refresh.pending = Some(format!("{name}@{digest}"));
                    if !is_requested {
                        self.enqueue(&name, vec![(digest, ScanRequest::default())])
                            .await?;
                    }
                }
            }
        }
        Ok(refresh)
    }

    /// Returns true if the last scan attempt was within `RECENT_MS` of the current time. The attempt may appear to be
    /// in the future, because the nodes' clocks may differ.
    fn is_recent(&self, result: &ScanResult) -> bool {
        self.clock.unix_ms().abs_diff(result.attempted_unix_ms) < RECENT_MS
    }
}
