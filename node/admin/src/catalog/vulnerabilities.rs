//! The overview of scan results.

use std::sync::Arc;

use metadata::pattern::RepositoryPattern;
use metadata::view::MetadataView;
use oci::RepositoryName;
use policy::scan::Overview;
use proto::admin::ScanOverview;

use super::repositories::matcher;
use super::{Accuracy, Catalog, Dated};
use crate::{Principal, Result, teams};

fn overview(
    view: &dyn MetadataView,
    within: Option<Vec<RepositoryPattern>>,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<Overview> {
    let (granted, everything) = (teams::granted_teams(view)?, vec!["*".parse()?]);
    let team_of = |name: &RepositoryName| teams::of_repository(&granted, name);
    Ok(Overview::read(
        view,
        &within.unwrap_or(everything),
        is_wanted,
        team_of,
    )?)
}

impl Catalog {
    /// Returns the findings in the repositories that the principal may pull or audit, most severe first. `search`
    /// filters by a part of the repository name, or by a pattern.
    #[crate::boxed]
    pub async fn vulnerabilities(
        &self,
        principal: &Principal,
        search: &str,
        skip: usize,
        accuracy: Accuracy,
    ) -> Result<Dated<ScanOverview>> {
        let (found, dated) = self.findings(principal, search, accuracy).await?;
        Ok((
            self.read_local(move |view| Ok(found.page(view, skip)?))
                .await?,
            dated,
        ))
    }

    /// Like [`Catalog::vulnerabilities`], but returns the first `limit` vulnerabilities and no images.
    #[crate::boxed]
    pub async fn grouped_findings(
        &self,
        principal: &Principal,
        search: &str,
        limit: usize,
    ) -> Result<ScanOverview> {
        Ok(self
            .findings(principal, search, Accuracy::Exact)
            .await?
            .0
            .groups(limit))
    }

    async fn findings(
        &self,
        principal: &Principal,
        search: &str,
        accuracy: Accuracy,
    ) -> Result<Dated<Arc<Overview>>> {
        let within = principal.require_catalog()?;
        let within = within.filter(|_| !principal.is_auditor());
        let sees_all = principal.is_auditor() || principal.narrowed_search().is_none();
        if sees_all && search.trim().is_empty() {
            let read = |view: &dyn MetadataView| overview(view, None, |_| true);
            self.costly(principal, (&self.all_findings, read), accuracy)
                .await
        } else {
            let (who, matches) = (principal.clone(), matcher(search));
            let is_wanted =
                move |name: &RepositoryName| matches(name.as_str()) && who.sees_findings(name);
            let read = self.read(principal, move |view| overview(view, within, is_wanted));
            Ok((Arc::new(read.await?), None))
        }
    }
}
