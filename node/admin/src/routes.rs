//! Where a client's downloads go.

use metadata::resource::{Invalid, Kind as _};
use prost::Message as _;
use proto::admin::RouteExplanation;
use proto::resource::Route;
use registry::routes::Routes;

use crate::documents::Changes;
use crate::{Governance, Principal, Result};

impl Governance {
    /// Warns of the routes of a document that would redirect nobody.
    pub(crate) fn check_routes(&self, changes: &mut Changes) -> Result<()> {
        for put in changes
            .command
            .puts
            .iter()
            .filter(|put| put.kind == Routes::NAME)
        {
            let route = Route::decode(put.body.clone()).unwrap_or_default();
            changes
                .warnings
                .extend(self.registry.warnings_of_route(&put.name, &route)?);
        }
        Ok(())
    }

    /// Every route, as this node would decide.
    pub async fn routes(&self, principal: &Principal) -> Result<Vec<RouteExplanation>> {
        self.admin.read(principal, |_| Ok(())).await?;
        Ok(self.registry.explain_routes()?)
    }

    /// As this node would decide.
    pub async fn explain_route(
        &self,
        principal: &Principal,
        address: &str,
    ) -> Result<RouteExplanation> {
        self.admin.read(principal, |_| Ok(())).await?;
        let client = address
            .trim()
            .parse()
            .map_err(|_| Invalid(format!("{address:.80?} is no IP address")))?;
        Ok(self.registry.explain_route(client)?)
    }
}
