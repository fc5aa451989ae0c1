//! Progress bars on standard error. They draw nothing unless that is a terminal.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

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
            "{prefix} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left",
        );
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
