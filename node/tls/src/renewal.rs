//! Decides when to renew a certificate: within the window that its CA suggests (ARI, RFC 9773), or else after two
//! thirds of its lifetime.

use std::ops::Range;
use std::time::Duration;

use trust::x509::Certificate;

/// The minimum and maximum interval between requests for renewal information. The CA's `Retry-After` is clamped to this
/// range.
pub(crate) const POLL: (Duration, Duration) =
    (Duration::from_secs(60), Duration::from_secs(86_400));
/// How long to wait before requesting renewal information, after a request has failed or a new certificate has been
/// issued. Without this delay, the leader would order certificates in a loop if the CA suggested a renewal window in
/// the past.
pub(crate) const PAUSE: Duration = Duration::from_secs(3600);

/// Returns when to renew the certificate, in Unix milliseconds. The position within the renewal window is derived from
/// the certificate's public key, so the position is random, but every leader computes the same time.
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
