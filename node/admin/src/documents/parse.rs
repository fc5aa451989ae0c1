//! Splits a TOML or JSON document into entries that know where they stand.

use std::collections::BTreeMap;

use input::{InputError, Limits};
use metadata::resource::Invalid;
use serde_json::{Map, Value};
use toml::de::{DeTable, DeValue};

use super::fields::{Fields, Parsed};

/// An entry's list is three levels deep, and the shortest useful entries fill the bytes with about 45,000 tables.
const LIMITS: Limits = Limits {
    bytes: 2 << 20,
    depth: 8,
    key_bytes: 128,
    values: 500_000,
    tables: 50_000,
};

pub(crate) struct Entry {
    /// Such as `line 7`.
    pub(crate) place: String,
    pub(crate) fields: Fields,
}

/// The lists of tables by their name, and the other keys.
pub(crate) struct Document {
    pub(crate) lists: BTreeMap<String, Vec<Entry>>,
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
        let (mut lists, mut rest) = (BTreeMap::new(), Map::new());
        let (top, lines): (Map<String, Value>, _) = if text.trim_start().starts_with('{') {
            (
                LIMITS.json(text.as_bytes()).map_err(refused)?,
                BTreeMap::new(),
            )
        } else {
            LIMITS.check_toml(text).map_err(refused)?;
            (
                toml::from_str(text).map_err(|error| Invalid(error.to_string()))?,
                lines(text),
            )
        };
        for (key, value) in top {
            let Value::Array(items) = value else {
                rest.insert(key, value);
                continue;
            };
            let entry = |(at, item): (usize, Value)| {
                let place = lines.get(&(key.clone(), at)).map_or_else(
                    || format!("{key} {}", at + 1),
                    |line| format!("line {line}"),
                );
                match item {
                    Value::Object(fields) => Ok(Entry {
                        place,
                        fields: Fields(fields),
                    }),
                    _ => Err(Invalid(format!("{place}: expected a table"))),
                }
            };
            let entries = items
                .into_iter()
                .enumerate()
                .map(entry)
                .collect::<Parsed<_>>()?;
            lists.insert(key, entries);
        }
        Ok(Document {
            lists,
            rest: Fields(rest),
        })
    }
}

/// The line of each item of each list.
fn lines(text: &str) -> BTreeMap<(String, usize), usize> {
    let (ends, mut lines): (Vec<usize>, _) = (
        text.match_indices('\n').map(|(at, _)| at).collect(),
        BTreeMap::new(),
    );
    for (key, value) in DeTable::parse(text)
        .iter()
        .flat_map(|table| table.get_ref().iter())
    {
        if let DeValue::Array(items) = value.get_ref() {
            for (at, item) in items.iter().enumerate() {
                lines.insert(
                    (key.get_ref().to_string(), at),
                    ends.partition_point(|end| *end < item.span().start) + 1,
                );
            }
        }
    }
    lines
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
