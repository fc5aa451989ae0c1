//! When a certificate is renewed: in the window that its CA suggests (ARI, RFC 9773), or else after two thirds of its life.

use std::ops::Range;
use std::time::Duration;

use trust::x509::Certificate;

/// Bounds for the CA's `Retry-After`.
pub(crate) const POLL: (Duration, Duration) =
    (Duration::from_secs(60), Duration::from_secs(86_400));
/// After a failure, and before the first request about a new certificate: a window in the past must not cause a run of orders.
pub(crate) const PAUSE: Duration = Duration::from_secs(3600);

/// In Unix milliseconds. The key picks the moment in the window, so that it is random, and the same on every leader.
pub(crate) fn time_ms(leaf: &Certificate, window: Option<Range<u64>>) -> u64 {
    let life_ms = leaf.not_after_ms.saturating_sub(leaf.not_before_ms);
    let Some(window) = window.filter(|window| !window.is_empty()) else {
        return leaf.not_after_ms - life_ms / 3;
    };
    let share = u64::from(leaf.public_key.last().copied().unwrap_or(0));
    let suggested = window.start + (window.end - window.start) / 256 * share;
    suggested.min(leaf.not_after_ms - life_ms / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_counts_unless_it_is_empty_or_too_late() {
        let leaf = Certificate {
            not_before_ms: 0,
            not_after_ms: 9000,
            common_name: None,
            is_self_issued: false,
            public_key: vec![128],
        };
        for (window, expected) in [
            (None, 6000),
            (Some(1000..1512), 1256),
            (Some(7000..7256), 7128),
            (Some(500..500), 6000),
            (Some(9000..9900), 8100),
        ] {
            assert_eq!(time_ms(&leaf, window), expected);
        }
    }
}
