//! Tracks the undelivered events that match a webhook's filters.

use std::collections::VecDeque;

use metadata::event;
use metadata::view::{MetadataView, ViewError};
use proto::resource::{Webhook, WebhookProgress};

use crate::kinds;

/// The sequence numbers of the waiting events. Each event is checked once, however often its delivery fails.
#[derive(Default)]
pub(crate) struct Backlog {
    waiting: VecDeque<u64>,
    /// The range of sequence numbers that have been checked against the filters. It excludes its start and includes its
    /// end.
    checked: (u64, u64),
}

impl Backlog {
    /// Checks the next batch of new events against the filters, and moves the cursor past any dropped events. Returns
    /// true if no event is left to check.
    pub(crate) fn update(
        &mut self,
        view: &dyn MetadataView,
        webhook: &Webhook,
        progress: &mut WebhookProgress,
    ) -> Result<bool, ViewError> {
        if !(self.checked.0..=self.checked.1).contains(&progress.cursor) {
            *self = Backlog {
                waiting: VecDeque::new(),
                checked: (progress.cursor, progress.cursor),
            };
        }
        let chain = event::chain(view)?;
        // If retention removed an event before it was checked, it counts as dropped, because it may have matched.
        let unchecked = chain.removed.saturating_sub(self.checked.1);
        let start = self.checked.1 + unchecked;
        let new = event::after(view, start, usize::MAX, |event| {
            kinds::wants(view, webhook, event)
        })?;
        self.waiting
            .extend(new.events.iter().map(|event| event.sequence));
        self.waiting.drain(..self.count_through(progress.cursor));
        self.checked = (progress.cursor, new.cursor);
        let excess = (self.waiting.len() as u64).saturating_sub(kinds::limit(webhook, progress));
        let dropped = self
            .count_through(chain.removed)
            .max(usize::try_from(excess).unwrap_or(0));
        let last_dropped = dropped.checked_sub(1).map_or(0, |at| self.waiting[at]);
        progress.dropped += dropped as u64 + unchecked;
        progress.cursor = progress.cursor.max(chain.removed).max(last_dropped);
        Ok(new.cursor >= chain.last || new.cursor == start)
    }

    fn count_through(&self, sequence: u64) -> usize {
        self.waiting.partition_point(|waiting| *waiting <= sequence)
    }

    /// Returns the sequence numbers of the waiting events that follow `cursor`.
    pub(crate) fn after(&self, cursor: u64) -> impl ExactSizeIterator<Item = u64> {
        self.waiting.range(self.count_through(cursor)..).copied()
    }

    /// Returns the sequence number of the last event that has been checked.
    pub(crate) fn checked_through(&self) -> u64 {
        self.checked.1
    }
}
