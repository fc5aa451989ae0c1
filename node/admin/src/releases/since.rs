//! Collects what the audit log recorded after the target time of a rewind.

use std::collections::BTreeMap;

use metadata::apply::SCANNER;
use metadata::event;
use metadata::ids::LogIndex;
use metadata::pattern::RepositoryPattern;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName};

use crate::Result;

/// The first thing that happened to a manifest after the target time of a rewind, according to the audit log. It is
/// only recorded for a deletion or a restore, not for a push or a tag update.
pub(super) enum Earliest {
    Deleted(LogIndex),
    Restored,
}

/// Facts from the audit log that a rewind needs in addition to the tag histories.
#[derive(Default)]
pub(super) struct Since {
    /// The first log index that is known to be after the target time.
    pub(super) first: Option<LogIndex>,
    /// The repositories in which tags or manifests were deleted, each with the log index of the first deletion.
    pub(super) emptied: BTreeMap<RepositoryName, LogIndex>,
    pub(super) manifests: BTreeMap<RepositoryName, BTreeMap<Digest, Earliest>>,
    /// True if the audit log no longer goes back to the target time, so that some deletions may be unknown.
    pub(super) is_partial: bool,
}

impl Since {
    /// Returns the view of one repository at the target time. `first` is the first log index after that time, taken
    /// from the audit log or from the repository's tag histories.
    pub(super) fn then(&self, name: &RepositoryName, first: Option<LogIndex>) -> Then<'_> {
        Then {
            first: first.unwrap_or(LogIndex(u64::MAX)),
            manifests: self.manifests.get(name),
        }
    }

    pub(super) fn read(
        view: &dyn MetadataView,
        pattern: &RepositoryPattern,
        unix_ms: u64,
    ) -> Result<Since> {
        let (chain, mut since) = (event::chain(view)?, Since::default());
        for sequence in (chain.removed + 1..=chain.last).rev() {
            let Some(event) = event::get(view, sequence)?.filter(|event| event.unix_ms > unix_ms)
            else {
                return Ok(since);
            };
            let at = *since.first.insert(LogIndex(event.revision));
            let Some(name) = event::repository(&event)
                .filter(|name| event.principal != SCANNER && pattern.matches(name))
            else {
                continue;
            };
            let image = Digest::parse(&event.digest).ok();
            match (event.action.as_str(), image) {
                ("tag.delete" | "manifest.delete" | "manifest.collect", image) => {
                    since.emptied.insert(name.clone(), at);
                    since
                        .manifests
                        .entry(name)
                        .or_default()
                        .extend(image.zip(Some(Earliest::Deleted(at))));
                }
                ("manifest.restore", Some(image)) => {
                    since
                        .manifests
                        .entry(name)
                        .or_default()
                        .insert(image, Earliest::Restored);
                }
                ("manifest.push" | "tag.set" | "tag.restore", Some(image)) => {
                    since.manifests.entry(name).or_default().remove(&image);
                }
                _ => {}
            }
        }
        Ok(Since {
            is_partial: chain.removed > 0,
            ..since
        })
    }
}

/// Determines which manifests of one repository existed at the target time of a rewind.
pub(super) struct Then<'a> {
    /// The first log index that is known to be after the target time.
    pub(super) first: LogIndex,
    manifests: Option<&'a BTreeMap<Digest, Earliest>>,
}

impl Then<'_> {
    /// Returns true if the manifest existed at the target time. `pushed_at` alone cannot decide this. If a deleted
    /// manifest is pushed again, `pushed_at` is updated, but if the manifest is restored, `pushed_at` keeps its old
    /// value.
    pub(super) fn had(&self, digest: &Digest, pushed_at: LogIndex) -> bool {
        match self.manifests.and_then(|all| all.get(digest)) {
            Some(Earliest::Restored) => false,
            Some(Earliest::Deleted(at)) if *at < pushed_at => true,
            _ => pushed_at < self.first,
        }
    }

    pub(super) fn deleted(&self) -> impl Iterator<Item = &Digest> {
        self.manifests
            .into_iter()
            .flatten()
            .filter_map(|(digest, event)| matches!(event, Earliest::Deleted(_)).then_some(digest))
    }
}
