//! Reads the members of a JSON object exactly as written, preserving their order, duplicate names and the formatting of
//! numbers.

use std::fmt;

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The members of a JSON object, each as its name and its unparsed value.
pub type Members<'t> = Vec<(String, &'t RawValue)>;

/// Returns the members of the JSON object in `text`. Fails if `text` is anything other than a single object.
pub fn members(text: &str) -> Result<Members<'_>, serde_json::Error> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let members = parser.deserialize_map(Collector)?;
    parser.end().map(|()| members)
}

struct Collector;

impl<'de> Visitor<'de> for Collector {
    type Value = Members<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Members<'de>, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}
