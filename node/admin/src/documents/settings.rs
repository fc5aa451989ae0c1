//! The document format of the cluster's settings.

use metadata::resource::{self, Invalid, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource::Setting;
use serde_json::{Value, json};

use super::Described;
use super::fields::{Fields, Parsed};
use crate::settings::{Commanded, Shared, keys};
use crate::teams::Delegated;

impl Delegated for Commanded {}
impl Delegated for Shared {}

/// Shared values appear in plans, because a command can end them, but not in documents.
impl Described for Shared {
    fn write(key: &str, setting: &Setting) -> Value {
        Commanded::write(key, setting)
    }
}

impl Described for Commanded {
    fn read(fields: &mut Fields) -> Parsed<(String, Setting)> {
        let key = keys::parse(&fields.required("key")?)?;
        let value = match fields.0.get("value") {
            Some(Value::Array(_)) => toml::Value::try_from(fields.0.remove("value"))
                .map_err(|error| Invalid(format!("value: {error}")))?
                .to_string(),
            _ => fields.required("value")?,
        };
        Ok((key, Setting { value }))
    }

    fn write(key: &str, setting: &Setting) -> Value {
        // A section that was copied from a configuration may have an empty text, which an entry would lose.
        let value = Some(&*setting.value).filter(|value| !value.is_empty());
        json!({ "key": key, "value": value.unwrap_or("\"\"") })
    }

    fn name(text: &str) -> String {
        text.to_lowercase()
    }

    fn status(view: &dyn MetadataView, stored: &Stored<Setting>) -> Result<String, ViewError> {
        let shared = resource::get::<Shared>(view, &stored.name)?;
        let status = shared.map(|_| "the value from the nodes' configuration takes precedence");
        Ok(status.unwrap_or_default().to_owned())
    }
}
