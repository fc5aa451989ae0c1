//! The overview of scan results.

use proto::admin::ScanOverview;

use super::{Catalog, Query};
use crate::{Principal, Result};

impl Catalog {
    /// Returns the vulnerable images in the repositories that the principal may pull or audit, most severe first. `search`
    /// filters by a substring of the repository name.
    #[crate::boxed]
    pub async fn vulnerabilities(
        &self,
        principal: &Principal,
        search: &str,
        skip: usize,
    ) -> Result<ScanOverview> {
        let within = principal.require_catalog()?;
        let within = within.filter(|_| !principal.is_auditor());
        let (who, matches) = (
            principal.clone(),
            Query {
                search: search.trim_end_matches('*').to_owned(),
                ..Query::default()
            }
            .matcher(),
        );
        self.read(principal, move |view| {
            Ok(policy::scan::overview(
                view,
                within.as_deref(),
                skip,
                |name| matches(name.as_str()) && who.sees_findings(name),
            )?)
        })
        .await
    }
}
