//! Parsers for arguments that several commands share.

use input::DurationError;

/// Parses a size such as `4GB` or `700MiB` into bytes.
pub(crate) fn size_bytes(text: &str) -> Result<u64, String> {
    parse_size::parse_size(text).map_err(|_| "expected a size such as 4GB or 700MiB".to_owned())
}

/// Parses a positive duration such as `12h` or `30d` into milliseconds.
pub(crate) fn duration_ms(text: &str) -> Result<u64, DurationError> {
    let ms = u64::try_from(input::duration(text)?.as_millis()).ok();
    ms.filter(|ms| *ms > 0).ok_or(DurationError::Malformed)
}

/// Parses a duration like [`duration_ms`], but also accepts zero.
pub(crate) fn duration_or_zero_ms(text: &str) -> Result<u64, DurationError> {
    if matches!(text, "0" | "0s") {
        Ok(0)
    } else {
        duration_ms(text)
    }
}

/// Parses the time after which something is deleted or expires. Unlike [`duration_ms`], this rejects the unit `M`,
/// which could mean minutes or months.
pub(crate) fn period_ms(text: &str) -> Result<u64, DurationError> {
    input::period(text).and(duration_ms(text))
}

/// Parses a duration like [`period_ms`], but also accepts zero.
pub(crate) fn period_or_zero_ms(text: &str) -> Result<u64, DurationError> {
    input::period(text).and(duration_or_zero_ms(text))
}

/// Parses a retention period with `parse`. Rejects a period such as `6m`, because the commands that use this show no
/// plan that could warn about it.
pub(crate) fn kept_ms(
    text: &str,
    parse: fn(&str) -> Result<u64, DurationError>,
) -> Result<u64, String> {
    match input::doubtful_minutes(text) {
        Some(count) => Err(format!(
            "{count}m may mean months or minutes; write {count}months or {count}min"
        )),
        None => parse(text).map_err(|error| error.to_string()),
    }
}

/// Parses a time to wait like [`duration_or_zero_ms`], but also accepts a bare number of seconds.
pub(crate) fn wait_ms(text: &str) -> Result<u64, DurationError> {
    text.parse::<u32>()
        .map(|seconds| u64::from(seconds) * 1000)
        .or_else(|_| duration_or_zero_ms(text))
}

/// Parses a number of seconds, or a duration such as `10m`, into a number of seconds from 1 to `MAX`.
pub(crate) fn seconds<const MAX: u64>(text: &str) -> Result<u64, String> {
    let seconds = text
        .parse()
        .or_else(|_| duration_ms(text).map(|ms| ms.div_ceil(1000)));
    match seconds {
        Ok(seconds) if (1..=MAX).contains(&seconds) => Ok(seconds),
        Ok(seconds) => Err(format!("{seconds} seconds is not in 1..={MAX}")),
        Err(_) => Err("expected a number of seconds, or a duration such as 10m".to_owned()),
    }
}

/// Parses the time after which something expires, like [`seconds`]. This rejects the unit `M`, which could mean minutes
/// or months.
pub(crate) fn lifetime_seconds<const MAX: u64>(text: &str) -> Result<u64, String> {
    match input::period(text) {
        Err(error @ DurationError::Ambiguous) => Err(error.to_string()),
        _ => seconds::<MAX>(text),
    }
}
