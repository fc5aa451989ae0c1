//! The tags that the last entries set, for who follows the log for their sake.

use std::collections::VecDeque;
use std::sync::Arc;

use metadata::changes::Changes;
use metadata::ids::LogIndex;
use metadata::set_tags::{SetTag, set_tags};
use parking_lot::{Mutex, MutexGuard};

/// Tags remembered. Who looks once a second misses none unless more are set in that time.
const REMEMBERED: usize = 4_096;

/// Clones share what they remember.
#[derive(Clone)]
pub(crate) struct RecentTags(Arc<Mutex<Recent>>);

struct Recent {
    /// Everything behind this entry is here.
    since: LogIndex,
    tags: VecDeque<(LogIndex, SetTag)>,
}

impl RecentTags {
    /// Nothing is known of the entries through `applied`.
    pub(crate) fn behind(applied: LogIndex) -> RecentTags {
        RecentTags(Arc::new(Mutex::new(Recent {
            since: applied,
            tags: VecDeque::new(),
        })))
    }

    /// Notes what entries through `at` changed. To be called before the changes can be read: who sees them finds the tags.
    pub(crate) fn note(&self, changes: &Changes, at: LogIndex) {
        // What cannot be read here stops the node elsewhere.
        let Ok(tags) = set_tags(changes) else {
            return self.forget(at);
        };
        if tags.is_empty() {
            return;
        }
        let mut recent = self.lock();
        recent.tags.extend(tags.into_iter().map(|tag| (at, tag)));
        while recent.tags.len() > REMEMBERED {
            if let Some((at, _)) = recent.tags.pop_front() {
                recent.since = at;
            }
        }
    }

    /// The state through `at` came in another way than entry by entry.
    pub(crate) fn forget(&self, at: LogIndex) {
        let mut recent = self.lock();
        recent.tags.clear();
        recent.since = at;
    }

    /// The tags set behind the entry `after`; `None` when some of them are forgotten.
    pub(crate) fn since(&self, after: LogIndex) -> Option<Vec<SetTag>> {
        let recent = self.lock();
        let new = recent.tags.iter().filter(|(at, _)| *at > after);
        (after >= recent.since).then(|| new.map(|(_, tag)| tag.clone()).collect())
    }

    fn lock(&self) -> MutexGuard<'_, Recent> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metadata::ids::RepositoryId;
    use metadata::key;
    use oci::Tag;

    fn set(names: impl IntoIterator<Item = usize>) -> Changes {
        let key = |name: usize| {
            let tag = Tag::parse(&format!("v{name:05}")).unwrap();
            (key::tag(RepositoryId(1), &tag), Some(vec![]))
        };
        names.into_iter().map(key).collect()
    }

    fn found(recent: &RecentTags, after: u64) -> Option<usize> {
        recent.since(LogIndex(after)).map(|tags| tags.len())
    }

    #[test]
    fn tags_are_found_as_far_back_as_they_are_remembered() {
        let recent = RecentTags::behind(LogIndex(10));
        assert_eq!((found(&recent, 9), found(&recent, 10)), (None, Some(0)));
        recent.note(&set([1, 2]), LogIndex(12));
        recent.note(&Changes::new(), LogIndex(13));
        recent.note(&set([1]), LogIndex(14));
        assert_eq!((found(&recent, 10), found(&recent, 12)), (Some(3), Some(1)));
        assert_eq!(found(&recent, 14), Some(0));
        // One too many: of the entry that set it something is missing.
        recent.note(&set(0..REMEMBERED - 2), LogIndex(15));
        assert_eq!(
            (found(&recent, 11), found(&recent, 12)),
            (None, Some(REMEMBERED - 1))
        );
        recent.forget(LogIndex(20));
        assert_eq!((found(&recent, 19), found(&recent, 20)), (None, Some(0)));
    }
}
