//! Parses human-readable points in time.

use std::time::UNIX_EPOCH;

const DAY_MS: u64 = 86_400_000;

/// Parses a point in time into Unix milliseconds. The text can be an RFC 3339 timestamp, a date with an optional time
/// in UTC, or a duration before `now_ms` such as `2h ago`. It can also be `today` or `yesterday`, which mean the start
/// of that day in UTC.
pub fn moment(text: &str, now_ms: u64) -> Option<u64> {
    let text = text.trim();
    for (word, earlier_ms) in [("today", 0), ("yesterday", DAY_MS)] {
        if text.eq_ignore_ascii_case(word) {
            return (now_ms - now_ms % DAY_MS).checked_sub(earlier_ms);
        }
    }
    // Refuse a bare 0. It would parse as a duration, but more likely comes from an unset value in a script.
    if let Ok(age) = crate::period(text.trim_end_matches("ago"))
        && text != "0"
    {
        return now_ms.checked_sub(age.as_millis().try_into().ok()?);
    }
    let text = text.to_ascii_uppercase();
    let (date, time) = text
        .trim_end_matches("UTC")
        .trim_end()
        .trim_end_matches('Z')
        .split_at_checked(10)?;
    let time = if time.is_empty() {
        "00:00"
    } else {
        time.strip_prefix(['T', ' '])?
    };
    let (time, zone) = time.split_at(time.find(['+', '-']).unwrap_or(time.len()));
    let (time, seconds) = (time.trim(), if time.trim().len() == 5 { ":00" } else { "" });
    if !time.chars().all(|c| c.is_ascii_digit() || ":.".contains(c)) {
        return None;
    }
    let local = humantime::parse_rfc3339(&format!("{date}T{time}{seconds}Z")).ok()?;
    u64::try_from(local.duration_since(UNIX_EPOCH).ok()?.as_millis())
        .ok()?
        .checked_add_signed(-offset_ms(zone)?)
}

/// Converts a UTC offset such as `+02:00` or `-0530` to milliseconds.
fn offset_ms(zone: &str) -> Option<i64> {
    if zone.is_empty() {
        return Some(0);
    }
    let number: i64 = Some(zone.replacen(':', "", 1))
        .filter(|digits| digits.len() == 5)?
        .parse()
        .ok()?;
    (number.abs() < 2400 && number.abs() % 100 < 60)
        .then_some((number / 100 * 60 + number % 100) * 60_000)
}

/// Like [`moment`], for the end of a period. A day such as `2026-12-24` or `today` is included, so it ends at the next
/// midnight.
pub fn end_of(text: &str, now_ms: u64) -> Option<u64> {
    let unix_ms = moment(text, now_ms)?;
    let is_day = unix_ms.is_multiple_of(DAY_MS) && !text.contains(':');
    Some(unix_ms + if is_day { DAY_MS } else { 0 })
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    const NOON_MS: u64 = 1_798_372_800_000;

    #[test]
    fn a_day_ends_at_the_next_midnight() {
        let end = |text| end_of(text, DAY_MS + 5);
        assert_eq!(
            [end("1970-01-02"), end("today"), end("1970-01-03 00:00")],
            [Some(2 * DAY_MS); 3]
        );
        assert_eq!(
            [end("1970-01-02 00:01"), end("soon")],
            [Some(DAY_MS + 60_000), None]
        );
    }

    #[test]
    fn every_form_gives_the_same_time() {
        for text in [
            "2026-12-27T12:00:00Z",
            "2026-12-27 12:00",
            "2026-12-27 12:00:00 UTC",
            "2026-12-27t14:00:00.000+02:00",
            "2026-12-27 06:30 -0530",
            "2h ago",
            "120m",
        ] {
            assert_eq!(moment(text, NOON_MS + 7_200_000), Some(NOON_MS), "{text}");
        }
        assert_eq!(moment("Yesterday", NOON_MS), moment("2026-12-26", 0));
        for text in [
            "",
            "0",
            "12:00",
            "2M",
            "27.12.2026",
            "2026-12-27 12:00 CET",
            "2026-02-30",
            "99years",
        ] {
            assert_eq!(moment(text, NOON_MS), None, "{text}");
        }
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(36), ..Config::default() })]

        #[test]
        fn a_date_stays_near_its_day(rest in "[T ]?(1[0-9]:[0-9]{2})?[-+:.0-9Zé ]{0,8}") {
            assert!(moment(&format!("2026-12-27{rest}"), 0).is_none_or(|ms| ms.abs_diff(NOON_MS) < 2 * 86_400_000));
        }
    }
}
