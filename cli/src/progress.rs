//! How far a long command is, on a terminal.

use std::cell::Cell;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::output;

/// Between two looks of a person.
const INTERVAL: Duration = Duration::from_millis(200);

/// One line that is written over. Says nothing when nobody looks.
pub(super) struct Progress {
    what: &'static str,
    is_seen: bool,
    blobs: Cell<u64>,
    bytes: Cell<u64>,
    of_blobs: u64,
    said: Cell<Option<Instant>>,
}

impl Progress {
    /// Begins with nothing done.
    pub(super) fn new(what: &'static str, of_blobs: u64) -> Progress {
        Progress {
            what,
            is_seen: std::io::stderr().is_terminal(),
            blobs: Cell::new(0),
            bytes: Cell::new(0),
            of_blobs,
            said: Cell::new(None),
        }
    }

    /// More bytes.
    pub(super) fn add_bytes(&self, bytes: u64) {
        self.bytes.set(self.bytes.get() + bytes);
        self.show();
    }

    /// One more blob is dealt with.
    pub(super) fn add_blob(&self) {
        self.blobs.set(self.blobs.get() + 1);
        self.show();
    }

    fn show(&self) {
        let is_due = self
            .said
            .get()
            .is_none_or(|said| said.elapsed() >= INTERVAL);
        if self.is_seen && is_due {
            self.said.set(Some(Instant::now()));
            self.write(&format!("\r\x1b[2K{}", self.line()));
        }
    }

    fn line(&self) -> String {
        let (blobs, of_blobs) = (self.blobs.get(), self.of_blobs);
        let bytes = output::size(self.bytes.get());
        format!("{} {blobs} of {of_blobs} blobs, {bytes}", self.what)
    }

    fn write(&self, text: &str) {
        let mut stderr = std::io::stderr().lock();
        // A terminal that went away stops nothing.
        let _ = stderr
            .write_all(text.as_bytes())
            .and_then(|()| stderr.flush());
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_seen && self.said.get().is_some() {
            self.write("\r\x1b[2K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_how_far_it_is() {
        let progress = Progress::new("copied", 3);
        progress.add_bytes(1536);
        progress.add_blob();
        assert_eq!(progress.line(), "copied 1 of 3 blobs, 1.5 KiB");
    }
}
