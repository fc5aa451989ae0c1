//! Parses YAML as leniently as Docker's registry does, with limits on the document's size and depth.

use std::fmt;

use input::Limits;
use serde::de::{
    Deserialize, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess as _, Visitor,
};
use yaml_serde::{Mapping, Value};

/// The maximum number of opening brackets in a document. They are counted before parsing, because the parser takes
/// quadratic time on nested brackets before the depth limit applies.
const BRACKETS_MAX: usize = 1000;
/// The size limits for a YAML document. Depth and key length are kept low because each flattened key repeats all of its
/// parent keys.
pub(super) const LIMITS: Limits = Limits {
    depth: 16,
    key_bytes: 256,
    values: 10_000,
    ..Limits::SMALL
};

pub(super) fn yaml(text: &str) -> Result<Value, String> {
    if text.len() > LIMITS.bytes || text.matches(['[', '{']).count() > BRACKETS_MAX {
        return Err(format!(
            "the document has more than {} bytes or {BRACKETS_MAX} opening brackets",
            LIMITS.bytes
        ));
    }
    let measured = LIMITS.measure(yaml_serde::Deserializer::from_str(text));
    measured.map_err(|error| error.to_string())?;
    yaml_serde::from_str(text)
        .map(|Lenient(value)| value)
        .map_err(|error| error.to_string())
}

/// Returns the value of an environment variable. Docker's registry parses variables as YAML, so quotes and a trailing
/// newline are removed.
pub(super) fn variable(text: &str, is_secret: bool) -> String {
    let is_quoted = text.trim_start().starts_with(['"', '\'']);
    match yaml(text) {
        // An unquoted secret is taken literally, so that ` #` in a password does not start a YAML comment.
        Ok(Value::String(value)) if is_quoted || !is_secret => value,
        _ => text.trim().to_owned(),
    }
}

/// A YAML value whose deserialiser accepts duplicate keys and ignores YAML tags.
struct Lenient(Value);

/// Inserts a key that may already exist. Two mappings are merged, and otherwise the later value wins. A second
/// `storage` or `auth` section replaces the first instead of being merged.
fn insert(mapping: &mut Mapping, key: Value, value: Value) {
    let is_choice = key == "storage" || key == "auth";
    match (mapping.get_mut(&key), value) {
        (Some(Value::Mapping(_)), Value::Null) => {}
        (Some(Value::Mapping(earlier)), Value::Mapping(later)) if !is_choice => {
            later
                .into_iter()
                .for_each(|(key, value)| insert(earlier, key, value));
        }
        (_, value) => drop(mapping.insert(key, value)),
    }
}

impl<'de> Deserialize<'de> for Lenient {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Lenient, D::Error> {
        deserializer.deserialize_any(Builder).map(Lenient)
    }
}

struct Builder;

impl<'de> Visitor<'de> for Builder {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    /// Converts an integer that is too large for `u64`, such as a long numeric password, to a string.
    fn visit_u128<E>(self, value: u128) -> Result<Value, E> {
        Ok(value.to_string().into())
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut all = Vec::new();
        while let Some(Lenient(item)) = items.next_element()? {
            all.push(item);
        }
        Ok(Value::Sequence(all))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut mapping = Mapping::new();
        while let Some((Lenient(key), Lenient(value))) = entries.next_entry()? {
            insert(&mut mapping, key, value);
        }
        Ok(Value::Mapping(mapping))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Value, A::Error> {
        let (_tag, value): (String, _) = tagged.variant()?;
        value.newtype_variant().map(|Lenient(value)| value)
    }
}
