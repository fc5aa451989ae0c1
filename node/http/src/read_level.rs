//! `Argosy-Read`, which names the level of a read, and `Argosy-Lag`, which says how far behind an answer may be.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode};
use oci::ErrorCode;
use registry::{Lag, ReadLevel, ReadWish};
use responses::HttpError;

use super::headers::{ARGOSY_READ, value};

/// The level that a request wishes; `None` when it leaves that to the operator.
///
/// # Errors
/// 400 when the header is not understood: a client must not take an answer for newer than it is.
pub(super) fn wish(headers: &HeaderMap) -> Result<Option<ReadWish>, HttpError> {
    let mut fields = headers.get_all(ARGOSY_READ).iter();
    let Some(first) = fields.next() else {
        return Ok(None);
    };
    let only = first.to_str().ok().filter(|_| fields.next().is_none());
    match only.and_then(parse) {
        Some(wish) => Ok(Some(wish)),
        None => Err(HttpError::new(
            StatusCode::BAD_REQUEST,
            ErrorCode::Unsupported,
            "Argosy-Read must be one of: linearizable; local; available or tags, with optional max-ms=N; bounded, with \
             optional max-ms=N and max-entries=N",
        )),
    }
}

/// `linearizable`, `local`, or `bounded`, `available` or `tags` with `; max-ms=N` and `; max-entries=N`, each at most once.
fn parse(text: &str) -> Option<ReadWish> {
    let mut parts = text.split(';').map(str::trim);
    let name = parts.next()?;
    let levels = [
        ("linearizable", ReadLevel::Linearizable),
        ("bounded", ReadLevel::Bounded),
        ("local", ReadLevel::Local),
        ("available", ReadLevel::Available),
        ("tags", ReadLevel::Tags),
    ];
    let (_, level) = levels
        .into_iter()
        .find(|(known, _)| name.eq_ignore_ascii_case(known))?;
    let mut wish = ReadWish {
        level,
        max_age: None,
        max_entries: None,
    };
    for part in parts {
        if !matches!(
            level,
            ReadLevel::Bounded | ReadLevel::Available | ReadLevel::Tags
        ) {
            return None;
        }
        let (key, number) = part.split_once('=')?;
        let number = number
            .bytes()
            .all(|byte| byte.is_ascii_digit())
            .then(|| number.parse().ok())??;
        let is_repeated = if key.eq_ignore_ascii_case("max-ms") {
            let age = Duration::from_millis(number);
            wish.max_age.replace(age).is_some()
        } else if key.eq_ignore_ascii_case("max-entries") && level == ReadLevel::Bounded {
            wish.max_entries.replace(number).is_some()
        } else {
            return None;
        };
        if is_repeated {
            return None;
        }
    }
    Some(wish)
}

/// `ms=N; entries=N`, or `unknown` in the place of a number. Milliseconds are rounded up: it is a bound.
pub(super) fn lag_value(lag: &Lag) -> HeaderValue {
    let age_ms = lag
        .age
        .map(|age| age.as_nanos().div_ceil(1_000_000).to_string());
    let entries = lag.entries.map(|count| count.to_string());
    let text = |number: Option<String>| number.unwrap_or_else(|| "unknown".to_owned());
    value(&format!("ms={}; entries={}", text(age_ms), text(entries)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_levels_are_read() {
        let wish = |level, max_ms: Option<u64>, max_entries| {
            Some(ReadWish {
                level,
                max_age: max_ms.map(Duration::from_millis),
                max_entries,
            })
        };
        for (text, expected) in [
            ("linearizable", wish(ReadLevel::Linearizable, None, None)),
            (" Local ", wish(ReadLevel::Local, None, None)),
            ("bounded", wish(ReadLevel::Bounded, None, None)),
            ("bounded; max-ms=0", wish(ReadLevel::Bounded, Some(0), None)),
            (
                "bounded;max-entries=5 ;Max-Ms=18446744073709551615",
                wish(ReadLevel::Bounded, Some(u64::MAX), Some(5)),
            ),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    #[test]
    fn what_is_not_understood_is_refused() {
        for text in [
            "",
            "strong",
            "local, bounded",
            "local; max-ms=1",
            "linearizable;",
            "bounded;",
            "bounded; max-ms",
            "bounded; max-ms=",
            "bounded; max-ms=+1",
            "bounded; max-ms=-1",
            "bounded; max-ms=1.5",
            "bounded; max-ms = 1",
            "bounded; max-ms=18446744073709551616",
            "bounded; max-ms=1; max-ms=1",
            "bounded; min-ms=1",
        ] {
            assert_eq!(parse(text), None, "{text}");
            let mut headers = HeaderMap::new();
            headers.insert(ARGOSY_READ, HeaderValue::from_static(text));
            let error = wish(&headers).expect_err(text);
            assert_eq!(error.status(), StatusCode::BAD_REQUEST);
        }
        let mut headers = HeaderMap::new();
        for _ in 0..2 {
            headers.append(ARGOSY_READ, HeaderValue::from_static("local"));
        }
        assert!(wish(&headers).is_err(), "twice");
    }

    #[test]
    fn a_lag_is_an_upper_bound() {
        let text = |age: Option<Duration>, entries| {
            let value = lag_value(&Lag { age, entries });
            value.to_str().expect("text").to_owned()
        };
        let age = Duration::from_micros(1_001);
        assert_eq!(text(Some(age), Some(3)), "ms=2; entries=3");
        assert_eq!(text(None, None), "ms=unknown; entries=unknown");
    }
}
