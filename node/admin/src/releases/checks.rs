//! Checks that a release promotes no image that a block, a scan rule or a signature rule refuses.

use oci::{Digest, RepositoryName};

use super::Promoted;
use crate::plan::Planner;
use crate::{AdminError, Governance, Result};

impl Governance {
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
    /// The check uses the planned digests, because a source tag may move. It covers every manifest, because a refused
    /// image may be attached to an accepted one.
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
                        "the image's referrer or attachment {digest} is refused, and must be \
                         signed, fixed or deleted first: {refusal}"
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
        let blocks = |name| {
            self.admin
                .look(|view| Ok(policy::Rules::load(view, name)?.block_findings()))
        };
        for (from, digest, to) in released {
            let is_binding = from != to && blocks(from)?;
            if (is_binding || blocks(to)?) && self.policies.awaits_scan(from, *digest).await? {
                let text = format!(
                    "a scan of {from}@{digest} is pending, and may refuse it; wait with `clusterctl scan wait`"
                );
                if is_binding {
                    return Ok(Some(AdminError::Precondition(text)));
                }
                planner.warn([text]);
            }
        }
        Ok(None)
    }
}
