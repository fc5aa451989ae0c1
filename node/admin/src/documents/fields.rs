//! Parses the fields of a document entry from human-readable values such as `500GiB`, and formats values in the same
//! way.

use std::time::Duration;

use input::DurationError;
use metadata::pattern::RepositoryPattern;
use metadata::resource::Invalid;
use oci::{Tag, TypedImage};
use serde_json::{Map, Value};

pub(super) type Parsed<T> = Result<T, Invalid>;

const ITEMS_MAX: usize = 1000;
/// The keys for which an empty list means "select everything".
const SELECTORS: [&str; 2] = ["repositories", "tags"];

/// The fields of one document entry. Any value may be given as a string, because web forms and command lines only
/// supply strings.
pub(crate) struct Fields(pub(crate) Map<String, Value>);

fn wrong(key: &str, expected: &str) -> Invalid {
    Invalid(format!("{key}: expected {expected}"))
}

fn scalar(key: &str, value: Value) -> Parsed<String> {
    match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Null => Ok(String::new()),
        Value::Array(_) | Value::Object(_) => Err(wrong(key, "a single value")),
        value => Ok(value.to_string()),
    }
}

/// Returns true if the value is blank, or if it is an array or a comma-separated list with a blank item. A JSON `null`
/// value counts as omitted, not as blank.
fn has_empty(value: &Value) -> bool {
    match value {
        Value::String(text) => text.split(',').any(|item| item.trim().is_empty()),
        Value::Array(items) => items.iter().any(|item| item.is_null() || has_empty(item)),
        _ => false,
    }
}

impl Fields {
    /// Returns a warning for each empty value. Empty values are treated as omitted, but often come from an unset
    /// variable in a script.
    pub(super) fn empty_values(&self) -> Vec<String> {
        let selects_all = |key: &str, value: &Value| {
            SELECTORS.contains(&key) && value.as_array().is_some_and(Vec::is_empty)
        };
        self.0
            .iter()
            .filter(|(key, _)| *key != "description")
            .filter(|(key, value)| has_empty(value) || selects_all(key, value))
            .map(|(key, _)| format!("has an empty value in {key}, which counts as left out"))
            .collect()
    }

    /// Returns the keys whose value is an empty list.
    pub(super) fn empty_lists(&self) -> Vec<String> {
        let fields = self.0.iter();
        let empty = fields.filter(|(_, value)| value.as_array().is_some_and(Vec::is_empty));
        empty.map(|(key, _)| key.clone()).collect()
    }

    /// Removes and returns the value of `key`. Returns `None` if the key is missing; an empty value gives `Some("")`.
    pub(crate) fn optional(&mut self, key: &str) -> Parsed<Option<String>> {
        let value = self.0.remove(key).filter(|value| !value.is_null());
        value.map(|value| scalar(key, value)).transpose()
    }

    /// Removes and returns the value of `key`, or an empty string if the key is missing.
    pub(crate) fn text(&mut self, key: &str) -> Parsed<String> {
        Ok(self.optional(key)?.unwrap_or_default())
    }

    pub(crate) fn required(&mut self, key: &str) -> Parsed<String> {
        Some(self.text(key)?)
            .filter(|text| !text.is_empty())
            .ok_or_else(|| Invalid(format!("{key} is required")))
    }

    pub(super) fn parsed<T>(
        &mut self,
        key: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Parsed<Option<T>> {
        let text = Some(self.text(key)?).filter(|text| !text.is_empty());
        text.map(|text| parse(&text).ok_or_else(|| wrong(key, expected)))
            .transpose()
    }

    pub(super) fn list(&mut self, key: &str) -> Parsed<Vec<String>> {
        self.list_of(key, ITEMS_MAX)
    }

    pub(super) fn list_of(&mut self, key: &str, most: usize) -> Parsed<Vec<String>> {
        let mut items = match self.0.remove(key).unwrap_or_default() {
            Value::Array(items) => items
                .into_iter()
                .map(|item| scalar(key, item))
                .collect::<Parsed<Vec<_>>>()?,
            value => scalar(key, value)?
                .split(',')
                .map(|item| item.trim().to_owned())
                .collect(),
        };
        items.retain(|item| !item.is_empty());
        Some(items)
            .filter(|items| items.len() <= most)
            .ok_or_else(|| wrong(key, &format!("at most {most} items")))
    }

    pub(super) fn flag(&mut self, key: &str) -> Parsed<Option<bool>> {
        self.parsed(key, "true or false", |text| {
            text.to_lowercase().parse().ok()
        })
    }

    pub(super) fn by_owner(&mut self) -> Parsed<bool> {
        Ok(self.flag("by_owner")?.unwrap_or(false))
    }

    pub(super) fn size(&mut self, key: &str) -> Parsed<Option<u64>> {
        self.parsed(key, "a size such as 500GiB", |text| {
            parse_size::parse_size(text).ok()
        })
    }

    pub(super) fn rate(&mut self, key: &str) -> Parsed<Option<u64>> {
        self.parsed(key, "a rate in bytes per second, such as 5MB", |text| {
            input::bytes_per_second(text).ok()
        })
    }

    pub(super) fn duration(&mut self, key: &str) -> Parsed<Option<u64>> {
        self.millis(key, input::duration)
    }

    /// Parses a retention period, after which data is deleted, and returns it in milliseconds.
    pub(super) fn period(&mut self, key: &str) -> Parsed<Option<u64>> {
        self.millis(key, input::period)
    }

    /// Warns if the period after which something is deleted is written like `6m`.
    pub(super) fn doubtful_period(&self, key: &str) -> Option<crate::plan::Warning> {
        let count = input::doubtful_minutes(self.0.get(key)?.as_str()?)?;
        Some(crate::plan::Warning::Harm(format!(
            "reads {count}m in {key} as minutes, and may delete nearly everything; write {count}months or {count}min"
        )))
    }

    fn millis(
        &mut self,
        key: &str,
        parse: fn(&str) -> Result<Duration, DurationError>,
    ) -> Parsed<Option<u64>> {
        let text = Some(self.text(key)?).filter(|text| !text.is_empty());
        let millis = |text: String| {
            u64::try_from(parse(&text)?.as_millis()).map_err(|_| DurationError::Malformed)
        };
        text.map(millis)
            .transpose()
            .map_err(|error| Invalid(format!("{key}: {error}")))
    }

    pub(super) fn repositories(&mut self) -> Parsed<String> {
        let pattern = self.required("repositories")?;
        if RepositoryPattern::parse(&pattern).is_some() {
            return Ok(pattern);
        }
        let image = TypedImage::parse(&pattern);
        Err(match &image.tag {
            Some(tag) => Invalid(format!(
                "repositories: expected a name without a tag; write {:.300} here, and put {tag:.128} \
                 under tags if this kind of rule has tags",
                image.name()
            )),
            None => wrong(
                "repositories",
                "one lower-case name, with * for any characters, such as 'shop/*'",
            ),
        })
    }

    /// Builds the name of a tag rule from its `repositories` and `tags` patterns, separated by a space.
    pub(super) fn repositories_and_tags(&mut self) -> Parsed<String> {
        let (repositories, tags) = (self.repositories()?, self.text("tags")?);
        Ok(format!(
            "{repositories} {}",
            tag_pattern(
                "tags",
                if tags.is_empty() {
                    "*".to_owned()
                } else {
                    tags
                }
            )?
        ))
    }

    /// Fails if any key has not been read, so that a misspelt key is not silently ignored.
    pub(crate) fn finish(self) -> Parsed<()> {
        self.0
            .keys()
            .next()
            .map_or(Ok(()), |key| Err(Invalid(format!("unknown key {key:?}"))))
    }
}

pub(super) fn tag_pattern(key: &str, pattern: String) -> Parsed<String> {
    Tag::parse(&pattern.replace('*', "x"))
        .map(|_| pattern)
        .map_err(|_| wrong(key, "a tag, with * for any characters"))
}

/// Formats a size without rounding, so that parsing the text gives the same number of bytes.
pub(super) fn show_size(bytes: u64) -> String {
    let units = [
        (1 << 40, "TiB"),
        (1 << 30, "GiB"),
        (1 << 20, "MiB"),
        (1_000_000_000, "GB"),
        (1_000_000, "MB"),
        (1 << 10, "KiB"),
        (1000, "kB"),
    ];
    let (unit, name) = units
        .into_iter()
        .find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit))
        .unwrap_or((1, "B"));
    format!("{}{name}", bytes / unit)
}

/// Writes `30m` as `30min`, so that applying the exported file causes no warning.
pub(super) fn unambiguous(period: String) -> String {
    input::doubtful_minutes(&period).map_or(period, |count| format!("{count}min"))
}

#[cfg(test)]
mod tests {
    use input::show_duration;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(22), ..Config::default() })]

        #[test]
        fn what_is_shown_reads_back(number in 0_u64..100_000, shift in 0_u32..40) {
            let value = number << shift;
            let mut fields = Fields(Map::from_iter([("s".to_owned(), show_size(value).into()), ("d".to_owned(), show_duration(value).into())]));
            assert_eq!((fields.size("s"), fields.duration("d")), (Ok(Some(value)), Ok(Some(value))));
        }
    }
}
