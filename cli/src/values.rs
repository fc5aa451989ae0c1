//! Parsers for arguments that several commands share.

/// A size such as `4GB` or `700MiB`, in bytes.
pub(crate) fn size_bytes(text: &str) -> Result<u64, String> {
    parse_size::parse_size(text).map_err(|_| "expected a size such as 4GB or 700MiB".to_owned())
}

/// A positive duration such as `12h` or `30d`, in milliseconds.
pub(crate) fn duration_ms(text: &str) -> Result<u64, String> {
    // humantime reads a capital M as months.
    let parsed = humantime::parse_duration(&text.to_lowercase()).ok();
    let ms = parsed.and_then(|duration| u64::try_from(duration.as_millis()).ok());
    ms.filter(|ms| *ms > 0)
        .ok_or_else(|| "expected a duration such as 12h or 30d".to_owned())
}

/// [`duration_ms`], or 0.
pub(crate) fn duration_or_zero_ms(text: &str) -> Result<u64, String> {
    if matches!(text, "0" | "0s") {
        Ok(0)
    } else {
        duration_ms(text)
    }
}
