//! Parses a `Range` header that may name several ranges (RFC 9110, section 14.2).

use crate::range::{ByteRange, RangeOutcome, RangeRequest};

/// The maximum number of ranges in one request. It is large enough for podman's partial pulls.
pub const MAX_RANGES: usize = 1024;

/// The parts of a blob to send in response to a `Range` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeSet {
    /// Send the whole blob, with status 200.
    Full,
    /// Send these ranges in the requested order, with status 206. There is at least one range.
    Parts(Vec<ByteRange>),
    /// No range is satisfiable, so respond with status 416.
    Unsatisfiable,
}

impl RangeSet {
    /// Resolves a `Range` header against a blob of `size_bytes` bytes. The header is ignored if it is malformed or
    /// names more than [`MAX_RANGES`] ranges. It is also ignored if its ranges add up to more than the blob's size, so
    /// that overlapping ranges cannot make the response larger than the blob.
    pub fn resolve(header: &str, size_bytes: u64) -> RangeSet {
        let Some((unit, list)) = header.split_once('=') else {
            return RangeSet::Full;
        };
        let is_blank = |text: &str| text.trim_matches([' ', '\t']).is_empty();
        let texts = list.split(',').filter(|text| !is_blank(text));
        if !(1..=MAX_RANGES).contains(&texts.clone().count()) {
            return RangeSet::Full;
        }
        let (mut parts, mut total_bytes) = (Vec::new(), 0_u64);
        for text in texts {
            match RangeRequest::parse(&format!("{unit}={text}")).resolve(size_bytes) {
                RangeOutcome::Full => return RangeSet::Full,
                RangeOutcome::Unsatisfiable => {}
                RangeOutcome::Partial {
                    start,
                    end_inclusive,
                } => {
                    let part = ByteRange {
                        start,
                        end_inclusive,
                    };
                    total_bytes = total_bytes.saturating_add(part.len_bytes());
                    parts.push(part);
                }
            }
        }
        if parts.is_empty() {
            RangeSet::Unsatisfiable
        } else if total_bytes > size_bytes {
            RangeSet::Full
        } else {
            RangeSet::Parts(parts)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parts(spans: &[(u64, u64)]) -> RangeSet {
        let part = |&(start, end_inclusive)| ByteRange {
            start,
            end_inclusive,
        };
        RangeSet::Parts(spans.iter().map(part).collect())
    }

    #[test]
    fn several_ranges_keep_their_order() {
        for (header, expected) in [
            ("bytes=5-6, 0-1,,-2", parts(&[(5, 6), (0, 1), (8, 9)])),
            ("bytes=0-1,20-30", parts(&[(0, 1)])),
            ("bytes=10-,20-30", RangeSet::Unsatisfiable),
            ("bytes=0-,0-", RangeSet::Full),
            ("bytes=0-1,x", RangeSet::Full),
            ("bytes=,", RangeSet::Full),
            ("items=0-1,3-4", RangeSet::Full),
        ] {
            assert_eq!(RangeSet::resolve(header, 10), expected, "{header}");
        }
    }

    #[test]
    fn too_many_ranges_are_ignored() {
        let resolve = |count| RangeSet::resolve(&format!("bytes={}", "0-0,".repeat(count)), 9_999);
        assert_eq!(resolve(MAX_RANGES), parts(&[(0, 0); MAX_RANGES]));
        assert_eq!(resolve(MAX_RANGES + 1), RangeSet::Full);
    }

    proptest! {
        #[test]
        fn parts_lie_in_the_blob_and_never_exceed_it(
            header in "bytes=([0-9]{0,2}-[0-9]{0,2} ?,){1,6}",
            size in 0_u64..120,
        ) {
            if let RangeSet::Parts(parts) = RangeSet::resolve(&header, size) {
                let inside = |part: &ByteRange| part.start <= part.end_inclusive && part.end_inclusive < size;
                prop_assert!(parts.iter().all(inside));
                prop_assert!(parts.iter().map(ByteRange::len_bytes).sum::<u64>() <= size);
            }
        }
    }
}
