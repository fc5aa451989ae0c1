//! Parsers for arguments that several commands share.

use input::DurationError;

/// A size such as `4GB` or `700MiB`, in bytes.
pub(crate) fn size_bytes(text: &str) -> Result<u64, String> {
    parse_size::parse_size(text).map_err(|_| "expected a size such as 4GB or 700MiB".to_owned())
}

/// A positive duration such as `12h` or `30d`, in milliseconds.
pub(crate) fn duration_ms(text: &str) -> Result<u64, DurationError> {
    let ms = u64::try_from(input::duration(text)?.as_millis()).ok();
    ms.filter(|ms| *ms > 0).ok_or(DurationError::Malformed)
}

/// [`duration_ms`], or 0.
pub(crate) fn duration_or_zero_ms(text: &str) -> Result<u64, DurationError> {
    if matches!(text, "0" | "0s") {
        Ok(0)
    } else {
        duration_ms(text)
    }
}

/// [`duration_ms`] for a time after which something is deleted or expires.
pub(crate) fn period_ms(text: &str) -> Result<u64, DurationError> {
    input::period(text).and(duration_ms(text))
}

/// [`period_ms`], or 0.
pub(crate) fn period_or_zero_ms(text: &str) -> Result<u64, DurationError> {
    input::period(text).and(duration_or_zero_ms(text))
}

/// [`duration_ms`], or seconds, in which the older commands take their `--timeout`.
pub(crate) fn timeout_ms(text: &str) -> Result<u64, DurationError> {
    text.parse::<u32>()
        .map(|seconds| u64::from(seconds) * 1000)
        .or_else(|_| duration_ms(text))
}
