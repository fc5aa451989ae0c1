//! Progress bars on standard error. They draw nothing unless that is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// The time left at the average rate so far. The first seconds and the first small blobs say nothing about that rate.
pub(crate) fn estimate(done: u64, left: u64, elapsed: Duration) -> Option<String> {
    let has_sample =
        done >= left / 9 || (done >= left / 999 && elapsed >= Duration::from_secs(120));
    let seconds = (elapsed.as_millis() * u128::from(left)).checked_div(u128::from(done))? / 1000;
    let left_ms = u64::try_from(seconds * 1000).ok()?;
    (has_sample && elapsed >= Duration::from_secs(5) && seconds > 0)
        .then(|| crate::output::duration(left_ms))
}

/// Counts blobs and bytes. The bar is cleared when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Progress {
    bar: ProgressBar,
    /// Counts bytes beside a bar of blobs.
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
    /// A bar of blobs, for work whose bytes are not known ahead.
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

    /// A bar of bytes.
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

    /// For a bar of bytes.
    pub(crate) fn set_bytes(&self, bytes: u64) {
        self.bar.set_position(bytes);
    }

    /// For a bar of blobs.
    pub(crate) fn add_blob(&self) {
        self.bar.inc(1);
    }
}
