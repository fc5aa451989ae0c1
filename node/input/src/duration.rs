//! Parses and formats human-readable durations.

use std::time::Duration;

/// An error from parsing a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// The text lacks a number or has an unknown unit.
    #[error("expected a duration such as 12h or 30d")]
    Malformed,
    /// The text uses the unit `M`, which could mean months or minutes.
    #[error("the unit M may mean months or minutes; write 6months or 6min")]
    Ambiguous,
}

/// Parses a timeout or interval such as `30s` or `1h 30m`. Letter case is ignored, so `M` means minutes.
pub fn duration(text: &str) -> Result<Duration, DurationError> {
    humantime::parse_duration(&text.trim().to_lowercase()).map_err(|_| DurationError::Malformed)
}

/// Like [`duration`], but for a period after which something is deleted or expires. The unit `M` is refused, because
/// other tools read it as months.
pub fn period(text: &str) -> Result<Duration, DurationError> {
    let parsed = duration(text)?;
    if has_capital_m(text) {
        return Err(DurationError::Ambiguous);
    }
    Ok(parsed)
}

/// If `text` is a whole number with the unit `m`, returns the number. [`period`] reads it as minutes, although people
/// who say how long to keep something often mean months.
pub fn doubtful_minutes(text: &str) -> Option<u64> {
    text.trim().strip_suffix('m')?.trim().parse().ok()
}

fn has_capital_m(text: &str) -> bool {
    text.split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
}

/// If `text` uses the unit `M`, returns a note which explains that [`duration`] reads this unit as minutes. Other tools
/// read `M` as months.
pub fn duration_note(text: &str) -> Option<String> {
    let ms = u64::try_from(duration(text).ok()?.as_millis()).ok()?;
    has_capital_m(text).then(|| {
        let (text, words) = (text.trim(), crate::duration_in_words(ms));
        let months = text.replace('M', "months");
        format!("{text} is read as {words}; if you mean months, write {months}")
    })
}

/// Formats milliseconds as text that [`duration`] can parse, such as `3d 12h`.
pub fn show_duration(ms: u64) -> String {
    const DAY_MS: u64 = 86_400_000;
    let rest = humantime::format_duration(Duration::from_millis(ms % DAY_MS));
    match (ms / DAY_MS, ms % DAY_MS) {
        (0, _) => rest.to_string(),
        (days, 0) => format!("{days}d"),
        (days, _) => format!("{days}d {rest}"),
    }
}

/// Formats a duration for an explanation, such as "14 days" or "1 hour 30 minutes". It is rounded up to whole seconds.
pub fn duration_in_words(ms: u64) -> String {
    let mut seconds = ms.div_ceil(1000);
    let mut parts = Vec::new();
    for (unit, length) in [("day", 86_400), ("hour", 3600), ("minute", 60)] {
        if seconds >= length {
            parts.push(crate::counted(seconds / length, unit));
            seconds %= length;
        }
    }
    if seconds > 0 || parts.is_empty() {
        parts.push(crate::counted(seconds, "second"));
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn a_period_has_no_capital_m() {
        for text in ["6M", " 6 M ", "1y6M", "6M 2d"] {
            assert_eq!(period(text), Err(DurationError::Ambiguous), "{text}");
        }
        assert_eq!(duration("6M"), Ok(Duration::from_secs(360)));
        let note = "6M is read as 6 minutes; if you mean months, write 6months";
        assert_eq!(duration_note("6M").as_deref(), Some(note));
        assert_eq!([duration_note("6m"), duration_note("M")], [None, None]);
        for (text, seconds) in [
            ("6m", 360),
            ("6MIN", 360),
            ("1Months", 2_630_016),
            ("2D", 172_800),
        ] {
            assert_eq!(period(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(31), ..Config::default() })]

        #[test]
        fn a_period_means_what_a_duration_means(text in "([0-9.]{0,21} ?[a-zA-Zµ]{0,3} ?){0,3}") {
            assert!(period(&text) == duration(&text) || text.contains('M'));
        }
    }

    #[test]
    fn durations_round_up_and_omit_empty_units() {
        for (ms, words) in [
            (0, "0 seconds"),
            (1, "1 second"),
            (1000, "1 second"),
            (59_001, "1 minute"),
            (5_400_000, "1 hour 30 minutes"),
            (86_402_000, "1 day 2 seconds"),
            (14 * 86_400_000, "14 days"),
        ] {
            assert_eq!(duration_in_words(ms), words, "{ms} ms");
        }
    }
}
