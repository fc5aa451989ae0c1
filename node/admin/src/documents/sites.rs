//! The entries of what brings images near their users.

use metadata::profile::BlobDuty;
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use proto::resource::Route;
use registry::routes::{self, Routes};
use serde_json::{Value, json};

use super::Described;
use super::fields::{Fields, Parsed};
use crate::teams::Delegated;

impl Delegated for Routes {}

impl Described for Routes {
    fn read(fields: &mut Fields) -> Parsed<(String, Route)> {
        let name = routes::network_name(&fields.required("network")?)?;
        Ok((
            name,
            Route {
                region: fields.required("region")?,
            },
        ))
    }

    fn name(text: &str) -> String {
        routes::network_name(text).unwrap_or_else(|_| text.to_owned())
    }

    fn warning(
        view: &dyn MetadataView,
        _: &str,
        route: &Route,
    ) -> Result<Option<String>, ViewError> {
        let serves = query::nodes(view)?.iter().any(|node| {
            node.profile.region == route.region && node.profile.blobs != BlobDuty::None
        });
        Ok((!serves).then(|| {
            format!(
                "names the region {}, which has no node that serves blobs",
                route.region
            )
        }))
    }

    fn write(name: &str, route: &Route) -> Value {
        json!({ "network": name, "region": route.region })
    }
}
