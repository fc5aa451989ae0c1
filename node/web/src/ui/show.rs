//! Formats numbers, times and digests for the HTML templates.

use std::time::{Duration, UNIX_EPOCH};

use askama::filters::Safe;

/// The end of the year 9999 in Unix milliseconds, which is the latest time that RFC 3339 can represent.
const LATEST_MS: u64 = 253_402_300_799_000;

pub(super) trait ShowNumber {
    fn size(&self) -> String;
    /// Formats a Unix time in milliseconds as a `<time>` element, which `ui.js` displays as a relative time such as "3
    /// hours ago".
    fn time(&self) -> Safe<String>;
    /// Formats a Unix time in milliseconds as RFC 3339, for use in a form field.
    fn rfc3339(&self) -> String;
    /// Formats a duration in milliseconds using its two largest units, such as "2h 5m".
    fn duration(&self) -> String;
    /// Formats the number followed by `noun` in the singular or plural, such as "3 tags".
    fn counted(&self, noun: &str) -> String;
}

impl ShowNumber for u64 {
    fn size(&self) -> String {
        bytesize::ByteSize(*self).display().iec().to_string()
    }

    fn time(&self) -> Safe<String> {
        let exact = humantime::format_rfc3339_seconds(
            UNIX_EPOCH + Duration::from_millis(LATEST_MS.min(*self)),
        )
        .to_string();
        let text = exact.replace('T', " ").replace('Z', " UTC");
        Safe(format!(
            "<time datetime=\"{exact}\" title=\"{text}\">{text}</time>"
        ))
    }

    fn rfc3339(&self) -> String {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(LATEST_MS.min(*self)))
            .to_string()
    }

    fn duration(&self) -> String {
        let text = humantime::format_duration(Duration::from_secs(self.div_ceil(1000))).to_string();
        text.split(' ')
            .take(2)
            .collect::<Vec<_>>()
            .join(" ")
            .replace("day", " day")
    }

    fn counted(&self, noun: &str) -> String {
        input::counted(self, noun)
    }
}

pub(super) trait ShowText {
    /// Returns the first twelve hex digits of a digest. Other text is returned unchanged.
    fn short(&self) -> &str;
    /// Returns the display name of a manifest kind, such as "Helm chart" for `chart`.
    fn kind_name(&self) -> &'static str;
}

impl ShowText for str {
    fn short(&self) -> &str {
        self.split_once(':')
            .and_then(|(_, hex)| hex.get(..12))
            .unwrap_or(self)
    }

    fn kind_name(&self) -> &'static str {
        match self {
            "image" => "Image",
            "index" => "Image index",
            "chart" => "Helm chart",
            "signature" => "Signature",
            "sbom" => "SBOM",
            "report" => "Report",
            "attestation" => "Attestation",
            _ => "Artifact",
        }
    }
}

/// Formats a change of size with its sign.
pub(super) fn growth(bytes: &Option<i64>) -> String {
    match *bytes {
        None => "–".to_owned(),
        Some(0) => "0".to_owned(),
        Some(bytes) => format!(
            "{}{}",
            if bytes < 0 { '-' } else { '+' },
            bytes.unsigned_abs().size()
        ),
    }
}

/// Returns the name and count of each severity, worst first. The name is also the severity's CSS class.
pub(super) fn severities(counts: &proto::admin::SeverityCounts) -> [(&'static str, u64); 5] {
    [
        ("critical", counts.critical),
        ("high", counts.high),
        ("medium", counts.medium),
        ("low", counts.low),
        ("unknown", counts.unknown),
    ]
}

/// Summarizes scan findings for a badge. Returns a label with the worst severity, its CSS class, and a tooltip with all
/// counts. Returns `None` if there are no findings.
pub(super) fn worst(
    counts: &proto::admin::SeverityCounts,
) -> Option<(String, &'static str, String)> {
    let found = Vec::from_iter(
        severities(counts)
            .into_iter()
            .filter(|(_, count)| *count > 0),
    );
    let ((name, count), lesser) = found.split_first()?;
    let line = match lesser.iter().map(|(_, count)| count).sum::<u64>() {
        0 => format!("{count} {name}"),
        more => format!("{count} {name}, {more} less severe"),
    };
    let all = Vec::from_iter(found.iter().map(|(name, count)| format!("{count} {name}")));
    Some((line, name, all.join(", ")))
}

/// Returns the first few quotas that are nearly full.
pub(super) fn nearly_full(
    quotas: &[proto::admin::QuotaUse],
) -> impl Iterator<Item = &proto::admin::QuotaUse> {
    quotas
        .iter()
        .filter(|one| admin::governance::quotas::is_nearly_full(one))
        .take(5)
}
