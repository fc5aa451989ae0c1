//! Builds the `multipart/byteranges` response body for a request that asks for several byte ranges (RFC 9110, section
//! 14.6).

use oci::ByteRange;
use registry::Segment;

/// Formats the value of the `Content-Range` header for `range`.
pub(super) fn content_range(range: &ByteRange, size_bytes: u64) -> String {
    format!("bytes {}-{}/{size_bytes}", range.start, range.end_inclusive)
}

pub(super) fn segment(range: &ByteRange) -> Segment {
    Segment::Blob(range.start..range.end_inclusive + 1)
}

/// Returns the `Content-Type` and the body segments of a multipart response for `ranges`.
pub(super) fn multipart(ranges: &[ByteRange], size_bytes: u64) -> (String, Vec<Segment>) {
    // Use a random boundary, so that nobody can craft a blob that contains it.
    let boundary = format!("{:032x}", rand::random::<u128>());
    let mut segments = Vec::with_capacity(2 * ranges.len() + 1);
    for range in ranges {
        let line_end = if segments.is_empty() { "" } else { "\r\n" };
        let head = format!(
            "{line_end}--{boundary}\r\nContent-Type: application/octet-stream\r\nContent-Range: {}\r\n\r\n",
            content_range(range, size_bytes)
        );
        segments.extend([Segment::Literal(head.into()), segment(range)]);
    }
    segments.push(Segment::Literal(format!("\r\n--{boundary}--\r\n").into()));
    (
        format!("multipart/byteranges; boundary={boundary}"),
        segments,
    )
}

/// Returns the total length of `segments`, for the `Content-Length` header.
pub(super) fn length_bytes(segments: &[Segment]) -> u64 {
    let lengths = segments.iter().map(|segment| match segment {
        Segment::Literal(bytes) => bytes.len() as u64,
        Segment::Blob(range) => range.end - range.start,
    });
    lengths.sum()
}
