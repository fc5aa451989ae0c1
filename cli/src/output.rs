//! Tables for people, JSON for programs.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use parking_lot::Mutex;
use serde_json::Value;

/// The notes and warnings that the command has printed.
static REMARKS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
/// The number of items in the lists that the command has printed, or `None` if it has printed no list.
static LISTED: Mutex<Option<usize>> = Mutex::new(None);

/// How to print.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables.
    Table,
    /// One JSON document.
    Json,
}

/// An empty table with these column heads.
pub(crate) fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.to_vec());
    table
}

/// A length of time as people read it, in its two largest units.
pub(crate) fn duration(ms: u64) -> String {
    const UNITS: [(&str, u64); 4] = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("min", 60_000),
        ("s", 1000),
    ];
    let mut parts = Vec::new();
    let mut rest = ms;
    for (unit, length_ms) in UNITS {
        if rest >= length_ms {
            parts.push(format!("{} {unit}", rest / length_ms));
            rest %= length_ms;
        }
    }
    parts.truncate(2);
    if parts.is_empty() {
        format!("{ms} ms")
    } else {
        parts.join(" ")
    }
}

/// How far `at` is from `now`, both in milliseconds of log time.
pub(crate) fn due(at_ms: u64, now_ms: u64) -> String {
    if at_ms <= now_ms {
        "now".to_owned()
    } else {
        format!("in {}", duration(at_ms - now_ms))
    }
}

/// This machine's time, in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |now| now.as_secs() * 1000)
}

/// A moment on the clocks of people, in UTC: `2026-11-25 14:30:00`.
pub(crate) fn moment(unix_ms: u64) -> String {
    // The end of the year 9999, beyond which formatting panics.
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(253_402_300_799_000));
    let text = humantime::format_rfc3339_seconds(time).to_string();
    text.replace('T', " ").replace('Z', "")
}

/// Somebody else's text, with the characters that would steer a terminal escaped.
pub(crate) fn printable(text: &str) -> String {
    input::printable(text).into_owned()
}

/// A line on standard error, once: a plan and its reply carry the same warnings.
pub(crate) fn remark(label: &str, text: &str) {
    if REMARKS.lock().insert(text.to_owned()) {
        eprintln!("clusterctl: {label}: {}", printable(text));
    }
}

/// Returns true if the command has printed a note or a warning.
pub(crate) fn has_remarks() -> bool {
    !REMARKS.lock().is_empty()
}

/// Records how many items a list has. A command that does not print its list with [`list`] calls this itself.
pub(crate) fn count_listed(count: usize) {
    *LISTED.lock().get_or_insert(0) += count;
}

/// Returns true if the command has printed lists, and all of them were empty.
pub(crate) fn found_nothing() -> bool {
    *LISTED.lock() == Some(0)
}

/// Truncates `items` to `limit`, and prints a note on standard error if any were dropped. To detect that, a command
/// requests one more item than it prints. `noun` names one item, such as `event`.
pub(crate) fn cut<T>(items: &mut Vec<T>, limit: usize, noun: &str) {
    if items.len() > limit {
        items.truncate(limit);
        let shown = input::counted(limit, noun);
        remark(
            "note",
            &format!("the list is cut after {shown}; raise --limit to see more"),
        );
    }
}

/// Prints a list: as a JSON array, or as a table with one row for each item.
pub(crate) fn list<T, const N: usize>(
    format: Format,
    items: &[T],
    columns: [&str; N],
    row: impl Fn(&T) -> [String; N],
    json: impl Fn(&T) -> Value,
) {
    count_listed(items.len());
    match format {
        Format::Json => println!("{:#}", Value::from_iter(items.iter().map(json))),
        Format::Table => rows(columns, items.iter().map(row)),
    }
}

/// Prints a table.
pub(crate) fn rows<const N: usize>(columns: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    let mut table = table(&columns);
    table.add_rows(rows.map(|row| row.map(|cell| printable(&cell))));
    let lines = table.lines().map(|line| line.trim_end().to_owned());
    println!("{}", Vec::from_iter(lines).join("\n"));
}

/// A size as people read it.
pub(crate) fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Prints each text as a note.
pub(crate) fn notes(texts: &[String]) {
    texts.iter().for_each(|text| remark("note", text));
}

/// Returns the text, or a dash for an empty cell.
pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}

/// Formats a change of size with its sign.
pub(crate) fn growth(bytes: Option<i64>) -> String {
    match bytes {
        None => "-".to_owned(),
        Some(0) => "0".to_owned(),
        Some(bytes) => format!(
            "{}{}",
            if bytes < 0 { '-' } else { '+' },
            size(bytes.unsigned_abs())
        ),
    }
}

/// Returns a bar whose length is in proportion to `value`. It is empty only for the value 0.
pub(crate) fn bar(value: u64, largest: u64) -> String {
    const LONGEST: u128 = 20;
    let length = (u128::from(value) * LONGEST).div_ceil(largest.max(1).into());
    "#".repeat(usize::try_from(length).unwrap_or(0))
}

/// Describes how much of a quota is used.
pub(crate) fn quota(one: &proto::admin::QuotaUse) -> String {
    format!(
        "{} of {} used by {}",
        size(one.used_bytes),
        size(one.limit_bytes),
        one.repositories
    )
}

/// Such as "nodes 4, 7".
pub(crate) fn node_ids(ids: impl IntoIterator<Item = u64>) -> String {
    let ids = Vec::from_iter(ids.into_iter().map(|id| id.to_string()));
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", ids.join(", "))
}

#[cfg(test)]
mod tests {
    use super::{due, duration, moment, size};

    #[test]
    fn times_are_readable() {
        assert_eq!(duration(12), "12 ms");
        assert_eq!(duration(86_400_000 + 3_600_000 + 59_000), "1 d 1 h");
        assert_eq!(duration(61_000), "1 min 1 s");
        assert_eq!(due(5_000, 5_000), "now");
        assert_eq!(due(8_000, 5_000), "in 3 s");
    }

    #[test]
    fn moments_are_dates() {
        assert_eq!(moment(0), "1970-01-01 00:00:00");
        assert_eq!(moment(951_782_399_000), "2000-02-28 23:59:59");
        assert_eq!(moment(951_782_400_000), "2000-02-29 00:00:00");
        assert_eq!(moment(1_764_081_000_500), "2025-11-25 14:30:00");
        assert_eq!(moment(1_767_225_600_000), "2026-01-01 00:00:00");
    }

    #[test]
    fn sizes_are_readable() {
        assert_eq!(size(0), "0 B");
        assert_eq!(size(1023), "1023 B");
        assert_eq!(size(1536), "1.5 KiB");
        assert_eq!(size(u64::MAX), "16.0 EiB");
    }
}
