//! The position of the job `history` in the event table. Readers add the events after that position to what is stored,
//! so that a push or a removal shows at once.

use metadata::command::PutResource;
use metadata::event::{self, Event};
use metadata::feature_level::FIGURES_LEVEL;
use metadata::figures::{DAY_MS, Day, day_of};
use metadata::ids::LogIndex;
use metadata::resource::{self, ABSENT, SINGLETON};
use metadata::view::MetadataView;
use oci::{RepositoryName, Tag};
use proto::resource::{AccountTime, HistoryProgress};

use crate::Result;

const EVENTS_AT_ONCE: usize = 1000;
const REMOVALS_MAX: usize = 500;
const REMOVALS_KEPT_MS: u64 = 2 * DAY_MS;

metadata::plain_kind! {
    Position(HistoryProgress) = "history-progress",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = FIGURES_LEVEL;
}

pub(crate) struct Progress {
    pub(super) body: HistoryProgress,
    revision: LogIndex,
}

impl Progress {
    pub(crate) fn read(view: &dyn MetadataView) -> Result<Progress> {
        let stored = resource::get::<Position>(view, SINGLETON)?;
        let (body, revision) = stored.map_or((HistoryProgress::default(), ABSENT), |one| {
            (one.body, one.revision)
        });
        Ok(Progress { body, revision })
    }

    pub(super) fn put(self) -> Result<PutResource> {
        Ok(resource::put_command::<Position>(
            SINGLETON,
            self.body,
            Some(self.revision),
        )?)
    }

    pub(super) fn advance(&mut self, processed: Unprocessed) {
        let removed = &mut self.body.removed;
        removed.extend(processed.removed);
        removed.drain(..removed.len().saturating_sub(REMOVALS_MAX));
        self.body.cursor = processed.cursor;
    }

    /// Returns true if a removal was dropped.
    pub(super) fn drop_old_removals(&mut self, now_ms: u64) -> bool {
        let is_old = |one: &mut AccountTime| now_ms.abs_diff(one.unix_ms) > REMOVALS_KEPT_MS;
        self.body.removed.extract_if(.., is_old).count() > 0
    }

    /// Returns the recently removed accounts, whose records may still be stored.
    pub(super) fn removals(view: &dyn MetadataView) -> Result<Vec<AccountTime>> {
        let progress = Progress::read(view)?;
        Ok([
            Unprocessed::read(view, &progress)?.removed,
            progress.body.removed,
        ]
        .concat())
    }
}

/// The pushes and account removals in the next batch of events that the job has not processed yet.
#[derive(Default)]
pub(crate) struct Unprocessed {
    pub(crate) pushes: Vec<(RepositoryName, Day)>,
    pub(super) removed: Vec<AccountTime>,
    /// The sequence number of the last event that was read.
    pub(super) cursor: u64,
}

/// One push sends several manifests, but only the last one has the tag.
fn pushed_repository(event: &Event) -> Option<RepositoryName> {
    let is_image = |tag: &String| Tag::parse(tag).is_ok_and(|tag| tag.attachment().is_none());
    (event.action == "manifest.push" && event.tags.iter().any(is_image))
        .then(|| event::repository(event))?
}

fn removed_account(event: &Event) -> Option<AccountTime> {
    let kind = match event.action.as_str() {
        "user.delete" | "user-removal.put" => "user",
        "robot.delete" => "robot",
        _ => return None,
    };
    Some(AccountTime {
        account: format!("{kind}:{}", event.target),
        unix_ms: event.unix_ms,
        log_time_ms: 0,
    })
}

impl Unprocessed {
    pub(crate) fn read(view: &dyn MetadataView, progress: &Progress) -> Result<Unprocessed> {
        let cursor = progress.body.cursor.min(event::chain(view)?.last);
        let is_wanted =
            |event: &Event| pushed_repository(event).is_some() || removed_account(event).is_some();
        let selected = event::after(view, cursor, EVENTS_AT_ONCE, is_wanted)?;
        let push = |event: &Event| Some((pushed_repository(event)?, day_of(event.unix_ms)));
        Ok(Unprocessed {
            pushes: selected.events.iter().filter_map(push).collect(),
            removed: selected.events.iter().filter_map(removed_account).collect(),
            cursor: selected.cursor,
        })
    }
}
