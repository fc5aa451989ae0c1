//! The document formats of edge policies, routes and image sets.

use std::collections::BTreeSet;

use access::Name;
use input::show_duration;
use metadata::edges::EdgePolicies;
use metadata::imageset::{IMAGES_MAX, ImageSets};
use metadata::pattern::RepositoryPattern;
use metadata::resource::{Invalid, SINGLETON};
use oci::{ImageName, Platforms};
use proto::resource::{EdgePolicy, ImageSet, Route};
use registry::routes::{self, Routes};
use serde_json::{Value, json};

use super::Described;
use super::fields::{Fields, Parsed};
use crate::teams::Delegated;

impl Delegated for EdgePolicies {}

impl Described for EdgePolicies {
    fn read(fields: &mut Fields) -> Parsed<(String, EdgePolicy)> {
        let max_absence_ms = fields.period("max_absence")?;
        let max_absence_ms =
            max_absence_ms.ok_or_else(|| Invalid("max_absence is required".to_owned()))?;
        Ok((SINGLETON.to_owned(), EdgePolicy { max_absence_ms }))
    }

    fn write(_: &str, policy: &EdgePolicy) -> Value {
        json!({ "max_absence": show_duration(policy.max_absence_ms) })
    }
}

impl Delegated for Routes {}

impl Described for Routes {
    const OPTIONS: &[&str] = &["clients_trust_ca"];

    fn read(fields: &mut Fields) -> Parsed<(String, Route)> {
        let name = routes::network_name(&fields.required("network")?)?;
        Ok((
            name,
            Route {
                region: fields.required("region")?,
                clients_trust_ca: Some(fields.flag("clients_trust_ca")?.unwrap_or_default()),
            },
        ))
    }

    fn name(text: &str) -> String {
        routes::network_name(text).unwrap_or_else(|_| text.to_owned())
    }

    fn write(name: &str, route: &Route) -> Value {
        json!({ "network": name, "region": route.region, "clients_trust_ca": route.clients_trust_ca.filter(|trusts| *trusts) })
    }
}

impl Described for ImageSets {
    const WARNS_OF: &[&str] = &["regions"];
    const OPTIONS: &[&str] = &["platforms", "regions"];

    fn read(fields: &mut Fields) -> Parsed<(String, ImageSet)> {
        let name = Name::account(&fields.required("name")?)?.to_string();
        let read = |text: &String| ImageName::parse(text).map(|image| image.to_string());
        let mut images_of = |key| -> Parsed<BTreeSet<String>> {
            let texts = fields.list_of(key, IMAGES_MAX)?;
            let images = texts.iter().map(read).collect::<Result<_, _>>();
            images.map_err(|error| Invalid(error.to_string()))
        };
        let (mut images, optional) = (images_of("images")?, images_of("optional_images")?);
        images.extend(optional.iter().cloned());
        let platforms = Platforms::parse(&fields.list("platforms")?)
            .map_err(|error| Invalid(error.to_string()))?;
        let set = ImageSet {
            images: Vec::from_iter(images),
            optional_images: Vec::from_iter(optional),
            platforms: platforms.to_strings(),
            regions: Vec::from_iter(BTreeSet::from_iter(fields.list("regions")?)),
            team: fields.text("team")?,
            ..ImageSet::default()
        };
        if !set.team.is_empty() {
            set.team.parse::<RepositoryPattern>()?;
        }
        Ok((name, set))
    }

    fn name(text: &str) -> String {
        text.to_lowercase()
    }

    fn write(name: &str, set: &ImageSet) -> Value {
        json!({ "name": name, "images": set.images, "optional_images": set.optional_images, "platforms": set.platforms, "regions": set.regions, "team": set.team })
    }
}
