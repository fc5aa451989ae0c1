//! Checks and explains routes, which redirect a client's blob downloads to a region based on its IP address.

use metadata::resource::{Invalid, Kind as _};
use prost::Message as _;
use proto::admin::RouteExplanation;
use proto::resource::Route;
use registry::routes::Routes;

use crate::change::Prepared;
use crate::{Governance, Principal, Result};

impl Governance {
    /// Adds a warning to the plan for each new or changed route that would not redirect any client.
    pub(crate) async fn check_routes(&self, prepared: &mut Prepared) -> Result<()> {
        let puts = prepared.resources.puts.iter();
        let routes = Vec::from_iter(puts.filter(|put| put.kind == Routes::NAME).map(|put| {
            (
                &put.name,
                Route::decode(put.body.clone()).unwrap_or_default(),
            )
        }));
        let regions = Vec::from_iter(routes.iter().map(|(_, route)| route.region.clone()));
        if !regions.is_empty() {
            self.registry.refresh_route_targets(&regions).await?;
        }
        for (network, route) in routes {
            let warnings = self.registry.warnings_of_route(network, &route)?;
            prepared.planner.hint(warnings);
        }
        Ok(())
    }

    /// Returns all routes, and where this node would currently redirect their clients.
    #[crate::boxed]
    pub async fn routes(&self, principal: &Principal) -> Result<Vec<RouteExplanation>> {
        self.admin.read(principal, |_| Ok(())).await?;
        self.registry.refresh_route_targets(&[]).await?;
        Ok(self.registry.explain_routes()?)
    }

    /// Explains where this node would redirect a client with the given IP address.
    #[crate::boxed]
    pub async fn explain_route(
        &self,
        principal: &Principal,
        address: &str,
    ) -> Result<RouteExplanation> {
        self.admin.read(principal, |_| Ok(())).await?;
        self.registry.refresh_route_targets(&[]).await?;
        let client = address
            .trim()
            .parse()
            .map_err(|_| Invalid(format!("{address:.80?} is not an IP address")))?;
        Ok(self.registry.explain_route(client)?)
    }
}
