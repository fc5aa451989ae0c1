//! Checks the images that a release promotes, and stops the release if a block, a scan rule or a signature rule refuses
//! any of them.

use std::collections::BTreeSet;
use std::time::Duration;

use oci::{Digest, RepositoryName};
use runtime::{Age as _, DryRun};

use super::Promoted;
use crate::plan::Planner;
use crate::{AdminError, Governance, Result};

/// How long one request waits for scans. This is shorter than the timeouts of clients and load balancers. If a scan
/// takes longer, `clusterctl` repeats the request.
const SCAN_WAIT: Duration = Duration::from_secs(15);
const SCAN_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Governance {
    fn blocks_findings(&self, name: &RepositoryName) -> Result<bool> {
        self.admin
            .look(|view| Ok(policy::Rules::load(view, name)?.block_findings()))
    }

    /// Scans each released image that is covered by a blocking scan rule and has a stale or missing scan result. Waits
    /// for those scans, and returns a warning for each scan that fails.
    pub(super) async fn scan_first(
        &self,
        released: &[(RepositoryName, Digest, RepositoryName)],
    ) -> Result<Vec<String>> {
        let mut judged = Vec::new();
        for (from, digest, to) in released.iter().filter(|_| self.policies.has_scanner()) {
            for judge in BTreeSet::from([from, to]) {
                judged.extend(
                    self.blocks_findings(judge)?
                        .then_some((from, *digest, judge)),
                );
            }
        }
        let began = runtime::now();
        loop {
            // A scan is not part of the change, so it may run before the plan is accepted.
            let refresh = DryRun::exempt(Box::pin(self.policies.refresh_scans(&judged))).await?;
            let Some(pending) = refresh.pending else {
                let warning = |(image, error)| {
                    format!(
                        "the scan of {image} failed, so the image has no current scan result: {error}"
                    )
                };
                return Ok(refresh.failures.into_iter().map(warning).collect());
            };
            if began.age() >= SCAN_WAIT || self.admin.work.is_closing() {
                return Err(AdminError::Pending(format!(
                    "the scan of {pending} has not finished, so nothing was changed; repeat the request"
                )));
            }
            tokio::time::sleep(SCAN_POLL_INTERVAL).await;
        }
    }

    /// Fails if a released image is blocked in its source or in its target repository.
    pub(super) fn check_blocks(
        &self,
        released: &[(RepositoryName, Digest, RepositoryName)],
    ) -> Result<()> {
        let blocked = self.policies.blocked()?;
        for (from, digest, to) in released {
            for covered in [from, to] {
                let refusal = self
                    .admin
                    .look(|view| Ok(blocked.refusal(view, from, covered, *digest)?))?;
                if let Some(refusal) = refusal {
                    return Err(AdminError::Forbidden(format!(
                        "cannot promote {from}@{digest}: {refusal}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Fails if the scan or signature rules of a source repository refuse any manifest that the release copies.
    ///
    /// The check uses the digests from the plan, because a source tag may have moved since. Every manifest is checked,
    /// because an image that the rules refuse may be attached to an image that they accept.
    pub(super) async fn check_pull_rules(&self, mut promoted: Vec<Promoted>) -> Result<()> {
        // Check the source images before their attachments, because their errors are the most useful.
        promoted.sort_by_key(|one| one.digest != one.root);
        for Promoted {
            from,
            digest,
            reference,
            root,
        } in promoted
        {
            if let Some(refusal) = self.policies.refusal_of(&from, &reference, digest).await? {
                let cause = if digest == root {
                    refusal
                } else {
                    format!(
                        "a scan or signature rule refuses the image's referrer or attachment \
                         {digest}; sign, fix or delete it, and then retry. Reason: {refusal}"
                    )
                };
                return Err(AdminError::Forbidden(format!(
                    "cannot promote {from}@{root}: {cause}"
                )));
            }
        }
        Ok(())
    }

    /// Checks for pending scans of the released images, because the old scan result cannot be trusted while a new one
    /// is due.
    ///
    /// Returns an error if an image is copied out of a repository whose rules block vulnerable images. If only the
    /// target repository has such rules, adds a warning.
    pub(super) async fn pending_scans(
        &self,
        released: &[(RepositoryName, Digest, RepositoryName)],
        planner: &mut Planner,
    ) -> Result<Option<AdminError>> {
        for (from, digest, to) in released {
            let is_binding = from != to && self.blocks_findings(from)?;
            if (is_binding || self.blocks_findings(to)?)
                && self.policies.awaits_scan(from, *digest).await?
            {
                let text = format!(
                    "a scan of {from}@{digest} is pending, and may refuse it; wait with `clusterctl scan wait`"
                );
                if is_binding {
                    return Ok(Some(AdminError::Precondition(text)));
                }
                planner.hint_outside_id(Some(text));
            }
        }
        Ok(None)
    }
}
