//! Parses transfer rates.

/// Parses a rate such as `5MB` or `5MB/s`. `5Mb` is refused, because it could mean megabits.
pub fn bytes_per_second(text: &str) -> Result<u64, &'static str> {
    let size = text.trim_end_matches("/s");
    parse_size::parse_size(size)
        .ok()
        .filter(|_| !size.ends_with('b'))
        .ok_or("expected a rate in bytes a second, such as 5MB (which equals 40 Mbit/s)")
}
