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

/// Parses a [`duration`] after which something is deleted or expires. The unit `M` is refused, because other tools read
/// it as months.
pub fn period(text: &str) -> Result<Duration, DurationError> {
    let parsed = duration(text)?;
    if text
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err(DurationError::Ambiguous);
    }
    Ok(parsed)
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
}
