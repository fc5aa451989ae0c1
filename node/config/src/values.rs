//! Lenient deserialisers for configuration values. They accept units, any letter case, and comma-separated lists from
//! environment variables.

use std::path::{Path, PathBuf};

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use toml::Value;

/// A string that appears as `(hidden)` in logs and in the output of `argosy config show`.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "" } else { "(hidden)" })
    }
}

impl serde::Serialize for Secret {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{self:?}"))
    }
}

impl std::str::FromStr for Secret {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Secret, Self::Err> {
        Ok(Secret(text.to_owned()))
    }
}

/// Deserialises a number of milliseconds, or a duration such as `"24h"` or `"1m 30s"`.
pub(super) fn millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    number(
        deserializer,
        "milliseconds, or a duration such as \"30s\" or \"24h\"",
        |text| {
            let duration = input::duration(text).ok()?;
            let is_whole = duration.subsec_nanos().is_multiple_of(1_000_000);
            u64::try_from(duration.as_millis())
                .ok()
                .filter(|_| is_whole)
        },
    )
}

/// Like [`millis`], but refuses the unit `M`, which could mean months or minutes. Use it for periods after which data
/// is deleted.
pub(super) fn period<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = Value::deserialize(deserializer)?;
    if let Some(Err(error @ input::DurationError::Ambiguous)) = value.as_str().map(input::period) {
        return Err(D::Error::custom(error));
    }
    millis(value).map_err(|error| D::Error::custom(error.message()))
}

/// Deserialises a number of bytes, or a size such as `"10GiB"` or `"500 MB"`.
pub(super) fn bytes<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let parse = |text: &str| parse_size::parse_size(text).ok();
    number(
        deserializer,
        "bytes, or a size such as \"500MB\" or \"10GiB\"",
        parse,
    )
}

fn number<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
    deserializer: D,
    expected: &str,
    with_unit: impl Fn(&str) -> Option<u64>,
) -> Result<T, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let number = match &value {
        Value::Integer(number) => u64::try_from(*number).ok(),
        Value::String(text) => text.trim().parse().ok().or_else(|| with_unit(text.trim())),
        _ => None,
    };
    // The number must fit in an `i64`, because `config show` writes it back as a TOML integer.
    let number = number.filter(|number| i64::try_from(*number).is_ok());
    let number = number.and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| D::Error::custom(format!("expected {expected}, not {value}")))
}

/// Deserialises a boolean from `true`/`false`, `yes`/`no`, `on`/`off` or `1`/`0`.
pub(super) fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    match text.trim().to_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(D::Error::custom(format!(
            "expected true or false, not {value}"
        ))),
    }
}

/// Deserialises an enum from the name of a variant, ignoring letter case.
pub(super) fn choice<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    let name = String::deserialize(deserializer)?.trim().to_lowercase();
    T::deserialize(serde::de::value::StringDeserializer::new(name))
}

/// Returns the path, or `None` if it is empty.
pub(super) fn file(path: &Path) -> Option<PathBuf> {
    (!path.as_os_str().is_empty()).then(|| path.to_owned())
}

/// Returns true if `text` is a URL whose scheme is one of `schemes`.
pub(super) fn is_url(text: &str, schemes: &[&str]) -> bool {
    let uri = text.parse::<http::Uri>();
    uri.is_ok_and(|uri| {
        uri.scheme_str()
            .is_some_and(|scheme| schemes.contains(&scheme))
    })
}

/// Deserialises a listen address. An address without a host, such as `:5000`, gets the host `0.0.0.0`.
pub(super) fn listen<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    let text = text.trim();
    let host = if text.starts_with(':') { "0.0.0.0" } else { "" };
    Ok(format!("{host}{text}"))
}

/// Deserialises a list from either a TOML array or a comma-separated string.
pub(super) fn list<'de, D: Deserializer<'de>, T: DeserializeOwned + std::str::FromStr>(
    deserializer: D,
) -> Result<Vec<T>, D::Error>
where
    T::Err: std::fmt::Display,
{
    match Value::deserialize(deserializer)? {
        Value::String(text) => {
            let items = text
                .split(',')
                .map(str::trim)
                .filter(|item| !item.is_empty());
            items
                .map(|item| item.parse().map_err(D::Error::custom))
                .collect()
        }
        other => other
            .try_into()
            .map_err(|error| D::Error::custom(error.message())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> Value {
        Value::String(text.to_owned())
    }

    #[test]
    fn units_are_understood() {
        for (written, expected) in [
            ("24h", 86_400_000),
            ("1m 30s", 90_000),
            ("5M", 300_000),
            (" 250 ", 250),
        ] {
            assert_eq!(millis(text(written)), Ok(expected), "{written}");
        }
        for (written, expected) in [
            ("10GiB", 10 << 30),
            ("10Gi", 10 << 30),
            ("1.5 kb", 1500),
            ("7", 7),
        ] {
            assert_eq!(bytes(text(written)), Ok::<u64, _>(expected), "{written}");
        }
    }

    #[test]
    fn what_has_no_one_meaning_is_refused() {
        for written in ["", "soon", "-1s", "10GiB", "1,5s", "500us"] {
            assert!(millis(text(written)).is_err(), "{written}");
        }
        for written in ["", "24h", "-1", "1,5GB", "9999EiB"] {
            assert!(bytes::<_, u64>(text(written)).is_err(), "{written}");
        }
        assert!(period(text("6M")).is_err() && period(text("6m")) == Ok(360_000));
        assert!(flag(Value::Integer(2)).is_err());
    }

    proptest! {
        #[test]
        fn a_number_with_a_unit_is_that_multiple(count in 0_u64..1_000_000, gap in " ?") {
            prop_assert_eq!(millis(text(&format!("{count}{gap}s"))), Ok(count * 1000));
            prop_assert_eq!(bytes(text(&format!("{count}{gap}MiB"))), Ok(count << 20));
        }

        #[test]
        fn no_text_gives_a_number_that_toml_cannot_hold(written in "[0-9.eE +-]{0,24}[a-zA-Z]{0,4}") {
            for number in [millis(text(&written)), bytes(text(&written))].into_iter().flatten() {
                prop_assert!(i64::try_from(number).is_ok());
            }
        }
    }
}
