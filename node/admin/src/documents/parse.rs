//! Splits a TOML or JSON document into entries, and records each entry's position for error messages.

use std::collections::{BTreeMap, BTreeSet};

use input::{InputError, Limits};
use metadata::resource::Invalid;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::fields::{Fields, Parsed};

/// The parser's limits for a document. A valid document is nested three levels deep. The size limit of 2 MiB allows
/// about 45,000 entries, if each is as short as a useful entry can be.
const LIMITS: Limits = Limits {
    bytes: 2 << 20,
    depth: 8,
    key_bytes: 128,
    values: 500_000,
    tables: 50_000,
};

/// The keys whose values are parsed as TOML integers, which allows forms such as `1_000`. Other numbers are kept as
/// text.
const COUNTS: [&str; 5] = ["keep_last", "limit", "max_rate", "max_size", "min_length"];

/// The entries of a document, grouped by the name of the list that contains them.
pub(crate) type Lists = BTreeMap<String, Vec<Entry>>;

pub(crate) struct Entry {
    /// The entry's position in the document, for error messages, such as `line 7`.
    pub(crate) place: String,
    pub(crate) fields: Fields,
}

/// A parsed document: its lists of tables, and its remaining top-level keys.
pub(crate) struct Document {
    pub(crate) lists: Lists,
    pub(crate) rest: Fields,
}

impl Entry {
    pub(crate) fn read<T>(mut self, read: impl FnOnce(&mut Fields) -> Parsed<T>) -> Parsed<T> {
        let outcome = read(&mut self.fields).and_then(|value| self.fields.finish().map(|()| value));
        outcome.map_err(|error| Invalid(format!("{}: {error}", self.place)))
    }
}

impl Document {
    pub(crate) fn parse(text: &str) -> Parsed<Document> {
        let refused = |error: InputError| Invalid(error.to_string());
        let text = text.trim_start_matches('\u{feff}');
        if is_json(text) {
            LIMITS.check_json(text.as_bytes()).map_err(refused)?;
            Document::of_json(text)
        } else {
            LIMITS.check_toml(text).map_err(refused)?;
            Document::of_toml(text)
        }
    }

    fn of_json(text: &str) -> Parsed<Document> {
        let (mut lists, mut rest) = (Lists::new(), Map::new());
        for (key, value) in json_members(text)? {
            let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(value.get()) else {
                rest.insert(key.clone(), json_value(value)?);
                continue;
            };
            let entries = (1..).zip(items).map(|(number, item)| {
                let place = format!("{key} {number}");
                let members = json_members(item.get())
                    .map_err(|error| Invalid(format!("{place}: {error}")))?;
                let fields = members
                    .into_iter()
                    .map(|(key, value)| Ok((key, json_value(value)?)));
                Ok(Entry {
                    fields: Fields(fields.collect::<Parsed<_>>()?),
                    place,
                })
            });
            lists.insert(key.clone(), entries.collect::<Parsed<_>>()?);
        }
        Ok(Document {
            lists,
            rest: Fields(rest),
        })
    }

    fn of_toml(text: &str) -> Parsed<Document> {
        let top = DeTable::parse(text).map_err(|error| Invalid(error.to_string()))?;
        let ends = Vec::from_iter(text.match_indices('\n').map(|(at, _)| at));
        let field = |(key, value): (&Spanned<DeString<'_>>, &Spanned<DeValue<'_>>)| {
            (
                key.get_ref().to_string(),
                toml_value(text, key.get_ref(), value),
            )
        };
        let (mut lists, mut rest) = (Lists::new(), Map::new());
        for (key, value) in top.get_ref() {
            let DeValue::Array(items) = value.get_ref() else {
                rest.extend([field((key, value))]);
                continue;
            };
            let entries = items.iter().map(|item| {
                let place = format!(
                    "line {}",
                    ends.partition_point(|end| *end < item.span().start) + 1
                );
                match item.get_ref() {
                    DeValue::Table(table) => Ok(Entry {
                        place,
                        fields: Fields(table.iter().map(field).collect()),
                    }),
                    _ => Err(Invalid(format!("{place}: expected a table"))),
                }
            });
            lists.insert(key.get_ref().to_string(), entries.collect::<Parsed<_>>()?);
        }
        Ok(Document {
            lists,
            rest: Fields(rest),
        })
    }
}

pub(crate) fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Parses several files, each given as `(name, text)`, and returns their entries grouped by lower-case resource kind.
pub(crate) fn resources(files: &[(&str, &str)]) -> Parsed<Lists> {
    let (mut all, mut entries_left) = (Lists::new(), LIMITS.tables);
    if files
        .iter()
        .map(|(name, text)| name.len() + text.len())
        .sum::<usize>()
        > LIMITS.bytes
    {
        return Err(Invalid(InputError::TooLarge(LIMITS.bytes).to_string()));
    }
    for (name, text) in files {
        let within = |text: &str| {
            if name.is_empty() {
                text.to_owned()
            } else {
                format!("{name:.200}: {text}")
            }
        };
        let Document { lists, rest } =
            Document::parse(text).map_err(|error| Invalid(within(&error.0)))?;
        if let Some(key) = rest.0.keys().next() {
            return Err(Invalid(within(&format!(
                "{key}: expected a list of tables, each written [[{key}]]"
            ))));
        }
        for (kind, entries) in lists {
            entries_left = entries_left
                .checked_sub(entries.len())
                .ok_or_else(|| Invalid(InputError::TooManyTables(LIMITS.tables).to_string()))?;
            let placed = entries.into_iter().map(|entry| Entry {
                place: within(&entry.place),
                ..entry
            });
            all.entry(kind.to_lowercase()).or_default().extend(placed);
        }
    }
    Ok(all)
}

/// Returns the members of a JSON object. Rejects duplicate keys, instead of silently keeping the last value as most
/// parsers do.
fn json_members(text: &str) -> Parsed<input::Members<'_>> {
    let (members, mut seen) = (
        input::members(text).map_err(|error| Invalid(error.to_string()))?,
        BTreeSet::new(),
    );
    match members.iter().find(|(key, _)| !seen.insert(key)) {
        Some((key, _)) => Err(Invalid(format!("the key {key:?} is written twice"))),
        None => Ok(members),
    }
}

/// Converts a raw JSON value to a field value. Numbers are kept as text, so that the tag 1.10 is not read as 1.1.
/// Objects are replaced by empty objects, because no field accepts an object.
fn json_value(value: &RawValue) -> Parsed<Value> {
    let (text, invalid) = (value.get(), |error: serde_json::Error| {
        Invalid(error.to_string())
    });
    match text.as_bytes().first() {
        Some(b'{') => Ok(Map::new().into()),
        Some(b'[') => serde_json::from_str::<Vec<&RawValue>>(text)
            .map_err(invalid)?
            .into_iter()
            .map(json_value)
            .collect(),
        Some(b'-' | b'0'..=b'9') => Ok(text.into()),
        _ => serde_json::from_str(text).map_err(invalid),
    }
}

/// Converts a TOML value to a field value, like [`json_value`]. Dates are also kept as text.
fn toml_value(text: &str, key: &str, value: &Spanned<DeValue<'_>>) -> Value {
    let written = || Value::from(text.get(value.span()).unwrap_or_default());
    match value.get_ref() {
        DeValue::String(string) => string.as_ref().into(),
        DeValue::Boolean(flag) => (*flag).into(),
        DeValue::Integer(number) if COUNTS.contains(&key) => {
            i64::from_str_radix(number.as_str(), number.radix())
                .map_or_else(|_| written(), Value::from)
        }
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Datetime(_) => written(),
        DeValue::Array(items) => items
            .iter()
            .map(|item| toml_value(text, key, item))
            .collect(),
        DeValue::Table(_) => Map::new().into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn what_would_overflow_the_stack_or_multiply_is_refused() {
        let nested = format!("{}={{", ["a"; 78].join(".")).repeat(78) + "x=1" + &"}".repeat(78);
        let (key, items) = ("k".repeat(19_000), "{},".repeat(6000));
        for (text, message) in [
            (nested, "nested"),
            (format!("{key}=[{items}]"), "key"),
            (format!("{{\"{key}\":[{items}{{}}]}}"), "key"),
            (format!("a=[{}]", items.repeat(9)), "tables"),
        ] {
            let error = Document::parse(&text).err().unwrap();
            assert!(error.0.contains(message), "{error}");
        }
    }

    #[test]
    fn values_are_read_as_they_are_written() {
        for (text, key, wanted) in [
            (
                "[[a]]\nkeep_tags = [1.10, 1e3, 1_0, 0x1f, 2026-01-02]",
                "keep_tags",
                "1.10 1e3 1_0 0x1f 2026-01-02",
            ),
            (
                r#"{"a": [{"keep_tags": [1.10, 1e3, "\u0041"]}]}"#,
                "keep_tags",
                "1.10 1e3 A",
            ),
            ("[[a]]\nkeep_last = 1_000", "keep_last", "1000"),
        ] {
            let mut entry = resources(&[("", text)])
                .unwrap()
                .remove("a")
                .unwrap()
                .remove(0);
            assert_eq!(entry.fields.list(key).unwrap().join(" "), wanted);
        }
        for text in [r#"{"a": [], "a": []}"#, r#"{"a": [{"b": 1, "b": 2}]}"#] {
            assert!(
                resources(&[("", text)]).err().unwrap().0.contains("twice"),
                "{text}"
            );
        }
    }

    #[test]
    fn files_are_joined_and_keep_their_names() {
        let lists = resources(&[("one.toml", "\n[[A]]"), ("two.json", r#"{"a": [{}]}"#)]).unwrap();
        assert_eq!(
            Vec::from_iter(lists["a"].iter().map(|entry| entry.place.as_str())),
            ["one.toml: line 2", "two.json: a 1"]
        );
        let many = format!("a=[{}]", "{},".repeat(30_000));
        assert!(
            resources(&[("a", &many), ("b", &many)])
                .err()
                .unwrap()
                .0
                .contains("tables")
        );
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(22), ..Config::default() })]

        #[test]
        fn an_entry_knows_its_line(blanks in 0_usize..9, end in "\r?\n", bom in "\u{feff}?") {
            let text = format!("{bom}[[a]]{end}x = 1{end}{}[[a]]{end}y = 2", end.repeat(blanks));
            let entry = Document::parse(&text).unwrap().lists.remove("a").unwrap().remove(1);
            assert_eq!(entry.read(|_| Ok(())), Err(Invalid(format!("line {}: unknown key \"y\"", 3 + blanks))));
        }

        #[test]
        fn no_text_panics(text in "[\\[\\]{}a=\"1,.:\n ]{0,40}") {
            assert!(Document::parse(&text).map_or(true, |document| document.lists.len() <= text.len()));
        }
    }
}
