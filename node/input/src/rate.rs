//! Transfer rates.

/// A rate such as `5MB` or `5MB/s`. Links are sold in bits, so `5Mb` is refused.
pub fn bytes_per_second(text: &str) -> Result<u64, &'static str> {
    let size = text.trim_end_matches("/s");
    parse_size::parse_size(size)
        .ok()
        .filter(|_| !size.ends_with('b'))
        .ok_or("expected bytes a second, such as 5MB for 40 Mbit/s")
}
