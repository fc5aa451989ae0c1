//! Where a client's downloads go.

use metadata::resource::Invalid;
use proto::admin::RouteExplanation;

use crate::{Governance, Principal, Result};

impl Governance {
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
