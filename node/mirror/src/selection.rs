//! Tracks which import patterns and sync rules ("selectors") want each image, so that one selector does not prune an
//! image that another still wants. See decision 65.
//!
//! Most images need no record, because the tag history names their writer and image sets track their own members. A
//! record exists only for an image with several selectors, or one whose pruning was deferred (a "spared" image). The
//! leader deletes a spared image once no selector wants it.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::command::{ChangeResources, Command, DeleteTag, ExpireTags, Precondition};
use metadata::event::SNAPSHOT_SUBJECT_PREFIX;
use metadata::ids::LogIndex;
use metadata::imageset::SetVersions;
use metadata::keep::{Deleter, Reasons};
use metadata::query::{self, browse};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, Reference, RepositoryName};
use proto::resource::{Selected, SnapshotRecord, SyncRule};
use runtime::{Age as _, Job, Shutdown};

use crate::rule_scope;
use metadata::event::SYNC_SUBJECT_PREFIX as SYNC_PREFIX;
use registry::content::{ContentError, Local, Result};

type Read<T> = std::result::Result<T, ViewError>;

/// The prefix of the selector name for an imported image set. The set's name follows the prefix. This selector prunes
/// the images that were removed from the set.
pub const SET_PREFIX: &str = "imageset:";
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a scan of the records is at least this many times the scan's duration.
const DUTY: u32 = 200;
const RECORDS_PER_ENTRY: usize = 256;

metadata::plain_kind! {
    /// Records of which sync rules and imports want an image, keyed by `REPOSITORY REFERENCE`.
    Records(Selected) = "selected-image",
    const IS_BOOKKEEPING: bool = true;
}

metadata::plain_kind! {
    /// The stored sync rules, read here to check which images they match.
    Rules(SyncRule) = "sync"
}

metadata::plain_kind! {
    /// The keys trusted to sign snapshot archives. Only their existence is checked here, so the body is not decoded.
    Keys(()) = "trusted-key"
}

metadata::plain_kind! {
    /// The records of past snapshot imports.
    Imports(SnapshotRecord) = "snapshot-import"
}

/// The key and value of a selection record that is yet to be written.
pub type Note = (String, Selected);

/// Describes a sync rule or import pattern for use in a message, such as "the sync rule nightly".
pub fn describe(selector: &str) -> String {
    match selector.strip_prefix(SYNC_PREFIX) {
        Some(rule) => format!("the sync rule {rule}"),
        None => format!(
            "an import pattern of {}",
            selector.trim_start_matches(SNAPSHOT_SUBJECT_PREFIX)
        ),
    }
}

/// Returns true if `selector` still applies: its sync rule still matches the image, or its signing key or image set
/// still exists.
fn exists(image: &Image<'_>, selector: &str) -> Read<bool> {
    let view = image.view;
    Ok(if let Some(rule) = selector.strip_prefix(SYNC_PREFIX) {
        resource::get::<Rules>(view, rule)?
            .is_some_and(|rule| rule_scope::pulls(&rule.body, image.name, image.reference.tag()))
    } else if let Some(key) = selector.strip_prefix(SNAPSHOT_SUBJECT_PREFIX) {
        resource::get::<Keys>(view, key)?.is_some()
    } else if let Some(set) = selector.strip_prefix(SET_PREFIX) {
        resource::get::<SetVersions>(view, set)?.is_some()
    } else {
        false
    })
}

/// A tag or manifest that exists in a local repository.
pub struct Image<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    reference: Reference,
    digest: Digest,
    /// The index of the log entry that wrote the tag or manifest.
    index: LogIndex,
}

impl<'a> Image<'a> {
    /// Looks up a tag or manifest. Returns `None` if it does not exist, or if it is a signature or other referrer.
    /// Referrers need no tracking, because they stay with their image unless the source withdraws them.
    pub fn find(
        view: &'a dyn MetadataView,
        name: &'a RepositoryName,
        reference: Reference,
    ) -> Read<Option<Image<'a>>> {
        let found = match &reference {
            Reference::Tag(tag) if tag.attachment().is_some() => None,
            Reference::Tag(tag) => {
                query::tag(view, name, tag)?.map(|record| (record.digest, record.index))
            }
            Reference::Digest(digest) => query::manifest(view, name, digest)?
                .filter(|record| record.subject.is_none())
                .map(|record| (*digest, record.pushed_at)),
        };
        Ok(found.map(|(digest, index)| Image {
            view,
            name,
            reference,
            digest,
            index,
        }))
    }

    fn key(&self) -> String {
        format!("{} {}", self.name, self.reference)
    }

    /// Returns the image's selection record, or an empty one. A record older than the last write of the tag or manifest
    /// is ignored, because it describes a previous image.
    fn record(&self) -> Read<Selected> {
        let stored = resource::get::<Records>(self.view, &self.key())?;
        let current = stored.filter(|stored| stored.revision > self.index);
        Ok(current.map(|stored| stored.body).unwrap_or_default())
    }

    /// Returns the principal that wrote this tag or manifest, if that is still recorded.
    pub fn writer(&self) -> Read<Option<String>> {
        match &self.reference {
            Reference::Tag(tag) => Ok(query::tag_history(self.view, self.name, tag, 1)?
                .pop()
                .map(|last| last.subject)),
            Reference::Digest(_) => metadata::event::principal_at(self.view, self.index),
        }
    }

    /// Returns true if the image's record lists `selector`. The rule or import that wrote the image is not necessarily
    /// listed.
    pub fn lists(&self, selector: &str) -> Read<bool> {
        Ok(self.record()?.selectors.iter().any(|one| one == selector))
    }

    /// Returns the sync rules and import patterns that want this image. An import pattern is identified by its
    /// snapshot's signer.
    pub fn selectors(&self, history: &History) -> Read<BTreeSet<String>> {
        let record = self.record()?;
        let mut all = BTreeSet::from_iter(record.selectors);
        // The image's writer counts as a selector implicitly. Once pruning has been deferred, however, the record lists
        // every selector explicitly.
        if record.spared_by.is_empty() {
            all.extend(
                self.writer()?
                    .filter(|writer| history.selects(writer, self)),
            );
        }
        let mut existing = BTreeSet::new();
        for selector in all {
            if exists(self, &selector)? {
                existing.insert(selector);
            }
        }
        Ok(existing)
    }

    /// Returns a record which says that `selector` also wants this existing image. Returns `None` if that is already
    /// known or no record is needed.
    pub fn select(&self, selector: &str, history: &History) -> Read<Option<Note>> {
        let mut record = self.record()?;
        let is_own = record.spared_by == selector;
        if selector.starts_with(SET_PREFIX) {
            record.spared_by.clear();
            return Ok(is_own.then(|| (self.key(), record)));
        }
        let is_pruned = |writer: &String| {
            writer.starts_with(SYNC_PREFIX) || writer.starts_with(SNAPSHOT_SUBJECT_PREFIX)
        };
        if self.writer()?.filter(is_pruned).is_none() || self.selectors(history)?.contains(selector)
        {
            return Ok(None);
        }
        record.selectors = Vec::from_iter(self.selectors(history)?);
        record.selectors.push(selector.to_owned());
        if is_own {
            record.spared_by.clear();
        }
        Ok(Some((self.key(), record)))
    }

    /// Returns a record which says that `selector` would have pruned this image if nothing else needed it.
    /// `has_lost_image` is true if the source has deleted the manifest as well as the tag.
    pub fn spare(
        &self,
        selector: &str,
        has_lost_image: bool,
        history: &History,
    ) -> Read<Option<Note>> {
        let mut selectors = self.selectors(history)?;
        selectors.remove(selector);
        let record = Selected {
            selectors: Vec::from_iter(selectors),
            spared_by: selector.to_owned(),
            has_lost_image,
        };
        Ok((self.record()? != record).then(|| (self.key(), record)))
    }

    /// Returns the image's record with `selector` removed. Use this when a rule that did not write the image stops
    /// wanting it.
    pub(crate) fn leave(&self, selector: &str) -> Read<Note> {
        let mut record = self.record()?;
        record.selectors.retain(|one| one != selector);
        Ok((self.key(), record))
    }

    /// Returns a record which says that `selector` still wants a tag that is about to be updated from the same source.
    /// A new record is needed because updating a tag invalidates its old record. Returns `None` if `selector` does not
    /// want the tag now.
    pub fn carry_over(&self, selector: &str, history: &History) -> Read<Option<Note>> {
        let record = Selected {
            selectors: vec![selector.to_owned()],
            ..Selected::default()
        };
        Ok(self
            .selectors(history)?
            .contains(selector)
            .then(|| (self.key(), record)))
    }
}

/// The past snapshot imports, oldest first. All imports from one signer write as the same principal, so only these
/// records show whether an image came from a pattern or an image set.
#[derive(Default)]
pub struct History(Vec<(LogIndex, SnapshotRecord)>);

impl History {
    /// Loads the records of past imports, of which at most [`History::RECORDS_MAX`] are kept.
    pub fn load(view: &dyn MetadataView) -> Read<History> {
        let mut all = resource::select::<Imports, _>(view, None, usize::MAX, |one| {
            Some((one.created, one.body))
        })?;
        all.sort_by_key(|(index, _)| *index);
        Ok(History(all))
    }

    fn selects(&self, writer: &str, image: &Image<'_>) -> bool {
        let Some(signer) = writer.strip_prefix(SNAPSHOT_SUBJECT_PREFIX) else {
            return writer.starts_with(SYNC_PREFIX) && image.reference.tag().is_some();
        };
        let is_pattern = |record: &SnapshotRecord| {
            record.imageset.is_empty()
                && (record.tags.is_empty() || image.reference.tag().is_some())
        };
        let since = self.0.partition_point(|(index, _)| *index < image.index);
        let mut own = self.0[since..]
            .iter()
            .filter(|(_, record)| record.signer == signer);
        // An import is recorded after its manifests are stored, so the signer's next record is the import that wrote
        // the image. If that record may have been discarded, accept any of the signer's pattern imports.
        if since == 0 && self.0.len() >= Self::RECORDS_MAX {
            own.any(|(_, record)| is_pattern(record))
        } else {
            own.next().is_some_and(|(_, record)| is_pattern(record))
        }
    }

    /// The maximum number of import records that are kept. The same limit applies to export records.
    pub const RECORDS_MAX: usize = 1000;
}

/// The cleanup action that a selection record needs.
#[allow(clippy::large_enum_variant, reason = "only one value exists at a time")]
enum Due {
    /// Delete only the record, which is obsolete, for example because its image was deleted or replaced.
    Forget,
    Delete(Command),
}

fn due(view: &dyn MetadataView, stored: &Stored<Selected>) -> Read<Option<Due>> {
    let parsed = stored.name.split_once(' ');
    let Some((Ok(name), Ok(reference))) =
        parsed.map(|(name, reference)| (RepositoryName::parse(name), Reference::parse(reference)))
    else {
        return Ok(Some(Due::Forget));
    };
    let image = Image::find(view, &name, reference)?;
    let Some(image) = image.filter(|image| stored.revision > image.index) else {
        return Ok(Some(Due::Forget));
    };
    let record = &stored.body;
    if record.spared_by.is_empty() || !exists(&image, &record.spared_by)? {
        return Ok(record.selectors.is_empty().then_some(Due::Forget));
    } else if !image.selectors(&History::default())?.is_empty() {
        return Ok(None);
    }
    let reasons = Reasons::of(view, &name)?;
    let mut expire = ExpireTags::new(name.clone(), Vec::new(), view.applied());
    match &image.reference {
        Reference::Tag(tag) if reasons.protecting_tag(tag, Deleter::Pruning)?.is_some() => {
            return Ok(None);
        }
        Reference::Tag(tag) if record.has_lost_image => expire.tags.push(tag.clone()),
        Reference::Tag(tag) => {
            return Ok(Some(Due::Delete(Command::DeleteTag(DeleteTag {
                repository: name.clone(),
                tag: tag.clone(),
                precondition: Precondition::Matches(vec![image.digest]),
            }))));
        }
        Reference::Digest(digest) if !browse::tags_of(view, &name, digest, 1)?.is_empty() => {
            return Ok(Some(Due::Forget));
        }
        Reference::Digest(digest) => {
            let since =
                query::manifest(view, &name, digest)?.and_then(|record| record.unneeded_since);
            match since {
                Some(since)
                    if reasons
                        .protecting_digest(*digest, Deleter::Pruning)?
                        .is_none() =>
                {
                    expire.untagged.push((*digest, since));
                }
                _ => return Ok(None),
            }
        }
    }
    Ok(Some(Due::Delete(Command::ExpireTags(expire))))
}

/// Writes selection records.
pub async fn note_selections(local: &Local, notes: &[Note]) -> Result<()> {
    for notes in notes.chunks(RECORDS_PER_ENTRY) {
        let mut change = ChangeResources::default();
        for (name, record) in notes {
            change.puts.push(resource::put_command::<Records>(
                name,
                record.clone(),
                None,
            )?);
        }
        let outcome = local.propose(Command::ChangeResources(change)).await?;
        outcome.map_err(ContentError::unavailable)?;
    }
    Ok(())
}

/// Deletes images whose pruning was deferred and that nothing needs any more, and removes obsolete records. Returns
/// how long the scan took.
async fn prune_spared(local: &Local) -> Result<Duration> {
    let started = runtime::now();
    let names = local.scan(|view| {
        let mut names = Vec::new();
        for stored in resource::list::<Records>(view, "", None, usize::MAX)? {
            names.extend(due(view, &stored)?.map(|_| stored.name));
        }
        Ok(names)
    });
    let names = names.await?;
    let spent = started.age();
    for name in names {
        // Check the record again, because the state may have changed during the preceding deletes.
        let current = local.look(|view| match resource::get::<Records>(view, &name)? {
            Some(stored) => Ok(due(view, &stored)?.map(|due| (due, stored))),
            None => Ok(None),
        })?;
        // A rejected proposal is ignored, because the job's next run checks the record again.
        drop(match current {
            Some((Due::Forget, stored)) => {
                local
                    .propose(resource::delete::<Records>(&name, Some(stored.revision)))
                    .await?
            }
            Some((Due::Delete(command), stored)) if local.registry.require_deletes().is_ok() => {
                local
                    .acting_as(stored.body.spared_by)
                    .delete(Deleter::Pruning, command)
                    .await?
            }
            _ => continue,
        });
    }
    Ok(spent)
}

pub(crate) fn start(local: Local, work: &Shutdown) {
    let job = Job::new(
        work,
        "prune-spared",
        "prune images that no sync rule, import or image set needs any more",
        INTERVAL,
    );
    let mut job = job.on_leader(metadata::log::leading_original(&local.log));
    work.background(
        "prune images that no sync rule, import or image set needs any more",
        async move {
            loop {
                if let Some(Ok(spent)) = job.run(prune_spared(&local)).await {
                    job.run_next_in(INTERVAL.max(spent * DUTY));
                }
            }
        },
    );
}
