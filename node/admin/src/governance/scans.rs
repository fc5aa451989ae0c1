//! Requests vulnerability scans and searches their findings.

use access::Role;
use oci::{Digest, Reference, RepositoryName};
use proto::admin::{AffectedImages, ImageVerdict};

use super::{Governance, unsearched};
use crate::{Principal, Result, blocking};

impl Governance {
    /// Returns true if [`Governance::request_scan`] would accept a request from this principal.
    pub fn may_scan(&self, principal: &Principal, name: &RepositoryName) -> bool {
        self.policies.has_scanner() && principal.require_restore(name).is_ok()
    }

    /// Queues a scan.
    #[crate::boxed]
    pub async fn request_scan(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<ImageVerdict> {
        let repository = RepositoryName::parse(name)?;
        principal.require_restore(&repository)?;
        self.policies
            .request_scan(&repository, &Reference::parse(reference)?)
            .await?;
        self.inspect(principal, name, reference).await
    }

    /// Queues a scan of the image in any of these cases:
    /// - Its last scan failed.
    /// - Its periodic rescan is due.
    /// - It has never been scanned, and no rule would scan it.
    #[crate::boxed]
    pub async fn ensure_scan(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<ImageVerdict> {
        let repository = RepositoryName::parse(name)?;
        principal.require(&repository, Role::Push)?;
        let verdict = self.inspect(principal, name, reference).await?;
        // If there is nothing to scan, return this verdict instead of inspecting the image again by its digest. An
        // attachment, such as a signature, is recognized by its tag, so inspecting it by digest would give a different
        // result.
        if verdict.scans.is_empty() {
            return Ok(verdict);
        }
        let digest = Digest::parse(&verdict.digest)?;
        Box::pin(self.policies.ensure_scan(&repository, digest)).await?;
        self.inspect(principal, name, &verdict.digest).await
    }

    /// Returns one page of the images affected by the given vulnerability ID, package or source package. Only includes images that
    /// the principal may pull, except for an auditor.
    #[crate::boxed]
    pub async fn find_vulnerability(
        &self,
        principal: &Principal,
        id: &str,
        after: &str,
    ) -> Result<AffectedImages> {
        principal.require_catalog()?;
        self.admin.read_unchecked(|_| Ok(())).await?;
        let (admin, principal, id, after) = (
            self.admin.clone(),
            principal.clone(),
            id.trim().to_owned(),
            after.to_owned(),
        );
        blocking(move || {
            admin.look(|view| {
                let is_visible = |name: &RepositoryName| principal.sees_findings(name);
                let mut page =
                    policy::scan::affected_at(view, &id, &after, admin.now_ms(), is_visible)?;
                if page.next.is_empty() {
                    page.notes = unsearched::notes(view, &id, is_visible)?;
                    page.notes.extend(
                        principal
                            .narrowed_search()
                            .filter(|_| !principal.is_auditor()),
                    );
                }
                Ok(page)
            })
        })
        .await
    }
}
