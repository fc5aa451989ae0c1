//! Warns of a certificate file that is about to expire. Argosy renews its own certificates, but not those in files.

use std::time::{Duration, UNIX_EPOCH};

use trust::x509::Certificate;

const NOTICE_MAX_MS: u64 = 14 * 86_400_000;

/// Returns a warning during the last 14 days of a certificate, or during the last tenth of its lifetime if that is
/// shorter. Tools renew a short-lived certificate before then. `key` is the setting that names the file.
pub(crate) fn warning(key: &str, certificate: &Certificate, now_ms: u64) -> Option<String> {
    let end_ms = certificate.not_after_ms;
    let notice_ms = NOTICE_MAX_MS.min(end_ms.saturating_sub(certificate.not_before_ms) / 10);
    (end_ms.checked_sub(now_ms)? < notice_ms).then(|| {
        let end = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(end_ms));
        format!("has a certificate that expires at {end}; replace the file that {key} names")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_is_two_weeks_or_a_tenth_of_the_lifetime() {
        const HOUR_MS: i64 = 3_600_000;
        for (lifetime_hours, hours_left, is_warned) in [
            (365 * 24, 15 * 24, false),
            (365 * 24, 13 * 24, true),
            (24, 8, false),
            (24, 2, true),
            // An expired certificate is a problem, which other checks report.
            (24, -1, false),
        ] {
            let ms = |hours: i64| u64::try_from(hours * HOUR_MS).unwrap();
            let certificate = Certificate {
                not_before_ms: 0,
                not_after_ms: ms(lifetime_hours),
                common_name: None,
                is_self_issued: false,
                public_key: Vec::new(),
            };
            let warned = warning("key", &certificate, ms(lifetime_hours - hours_left));
            assert_eq!(warned.is_some(), is_warned, "{hours_left} hours left");
        }
    }
}
