//! Progress bars, which are drawn on standard error if it is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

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
        }
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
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
