//! Progress bars, which are drawn on standard error if it is a terminal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use proto::status::BYTES_LEFT;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Estimates the remaining time from the average rate so far. Returns `None` early in a transfer, when the rate is not
/// yet reliable.
pub(crate) fn estimate(done: u64, left: u64, elapsed: Duration) -> Option<String> {
    let has_sample =
        done >= left / 9 || (done >= left / 999 && elapsed >= Duration::from_secs(120));
    let seconds = (elapsed.as_millis() * u128::from(left)).checked_div(u128::from(done))? / 1000;
    let left_ms = u64::try_from(seconds * 1000).ok()?;
    (has_sample && elapsed >= Duration::from_secs(5) && seconds > 0)
        .then(|| crate::output::duration(left_ms))
}

/// A progress bar that counts blobs or bytes. It is cleared when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Progress {
    bar: ProgressBar,
    /// A separate byte counter, present only if the main bar counts blobs.
    bytes: Option<ProgressBar>,
    /// The state for reporting the remaining bytes to the leader. `None` unless a scheduled backup runs this command.
    report: Option<Arc<Mutex<Report>>>,
}

/// Reports the remaining bytes of a scheduled backup on standard error, where the leader reads them.
struct Report {
    left_bytes: u64,
    printed: Instant,
}

impl Report {
    fn print(&mut self) {
        self.printed = Instant::now();
        eprintln!("{BYTES_LEFT}{}", self.left_bytes);
    }
}

fn bar(what: &'static str, length: u64, style: ProgressStyle) -> ProgressBar {
    ProgressBar::new(length)
        .with_prefix(what)
        .with_style(style)
        .with_finish(ProgressFinish::AndClear)
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

impl Progress {
    /// Creates a bar that counts blobs, for work whose total size is not known in advance.
    pub(crate) fn new(what: &'static str, blobs: u64) -> Progress {
        let bytes = ProgressBar::hidden();
        let shown = bytes.clone();
        let style = style("{prefix} {wide_bar} {pos} of {len} blobs, {size}").with_key(
            "size",
            move |_: &indicatif::ProgressState, out: &mut dyn std::fmt::Write| {
                let _ = out.write_str(&crate::output::size(shown.position()));
            },
        );
        Progress {
            bar: bar(what, blobs, style),
            bytes: Some(bytes),
            report: None,
        }
    }

    /// Creates a bar that counts bytes.
    pub(crate) fn of_bytes(what: &'static str, bytes: u64) -> Progress {
        let style = style(
            "{prefix} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}{left}").with_key("left", |state: &indicatif::ProgressState, out: &mut dyn std::fmt::Write| {
let bytes_left = state.len().unwrap_or(0).saturating_sub(state.pos());
if let Some(time) = estimate(state.pos(), bytes_left, state.elapsed()) { let _ = write!(out, ", {time} left"); }
});
        Progress {
            bar: bar(what, bytes, style),
            bytes: None,
            report: None,
        }
    }

    /// Makes [`Progress::add_bytes`] count down from `left_bytes` and print the remaining bytes to standard error once
    /// a second.
    pub(crate) fn report_backlog(&mut self, left_bytes: u64) {
        let mut report = Report {
            left_bytes,
            printed: Instant::now(),
        };
        report.print();
        self.report = Some(Arc::new(Mutex::new(report)));
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
        if let Some(mut report) = self.report.as_ref().map(|report| report.lock()) {
            report.left_bytes = report.left_bytes.saturating_sub(bytes);
            if report.printed.elapsed() >= REPORT_INTERVAL {
                report.print();
            }
        }
        match &self.bytes {
            Some(counter) => {
                counter.inc(bytes);
                self.bar.inc(0);
            }
            None => self.bar.inc(bytes),
        }
    }

    /// Sets the number of bytes transferred. Use this only on a bar that counts bytes.
    pub(crate) fn set_bytes(&self, bytes: u64) {
        self.bar.set_position(bytes);
    }

    /// Counts one finished blob. Use this only on a bar that counts blobs.
    pub(crate) fn add_blob(&self) {
        self.bar.inc(1);
    }
}
