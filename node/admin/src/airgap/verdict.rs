//! Decides whether a snapshot may be imported and which tags it changes, using one consistent view of the state.

use std::collections::BTreeSet;

use airgap::{Inventory, PrefixMap, Selection};

use metadata::command::DeleteManifest;
use metadata::entry::OPERATOR;
use metadata::event::SNAPSHOT_SUBJECT_PREFIX;
use metadata::ids::LogIndex;
use metadata::imageset::Keepers;
use metadata::keep::Deleter;
use metadata::query;
use metadata::resource::{self, Invalid};
use metadata::view::MetadataView;
use mirror::selection::Note;
use oci::{RepositoryName, Tag};
use proto::resource::SnapshotRecord;
use trust::signing::PublicKey;

use super::kinds::{self, Imports, TrustedKeys};
use super::records;
use super::set_import::{self, SetImport};
use super::tags::{Covered, OnConflict, TagChange, TagPlan};
use crate::{AdminError, Result};

/// The maximum number of warnings of each type.
pub(super) const WARNINGS_MAX: usize = 20;

/// An import whose signature, if it has one, is valid.
pub(super) struct Job {
    pub(super) inventory: Inventory,
    /// The key that signed the snapshot, or `None` for an archive in another, unsigned format.
    pub(super) key: Option<PublicKey>,
    pub(super) map: PrefixMap,
    pub(super) set: Option<SetImport>,
    pub(super) on_conflict: OnConflict,
    pub(super) prune: bool,
    pub(super) allow_older: bool,
    pub(super) tag_unix_ms: Vec<u64>,
}

/// How a snapshot relates to the snapshots that were imported before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    New,
    AlreadyImported,
    BaseMissing,
}

pub(super) struct Verdict {
    pub(super) planned_at: LogIndex,
    /// The name of the trusted key that signed the snapshot.
    pub(super) signer: Option<String>,
    /// The repositories that the signing key may write to.
    pub(super) scope: Selection,
    pub(super) standing: Standing,
    /// The snapshot that the source should use as the base of its next delta, if this import does not succeed.
    pub(super) previous: Option<String>,
    pub(super) tags: Vec<TagChange>,
    pub(super) warnings: Vec<String>,
    pub(super) pruned: Vec<DeleteManifest>,
    /// The records of which images this import selects. They are written after the tags are committed.
    pub(super) selections: Vec<Note>,
    pub(super) covered: Covered,
}

impl Verdict {
    /// Returns the principal name that the audit log and tag histories record for this import. Later imports use it to
    /// recognize the tags that the same signer set.
    pub(super) fn subject(&self) -> String {
        self.signer.as_ref().map_or(OPERATOR.to_owned(), |signer| {
            format!("{SNAPSHOT_SUBJECT_PREFIX}{signer}")
        })
    }

    /// Returns the cause to which the import's deletions are attributed. An unsigned import counts as a manual action
    /// by the operator.
    pub(super) fn deleter(&self) -> Deleter {
        if self.signer.is_some() {
            Deleter::Pruning
        } else {
            Deleter::Person
        }
    }
}

/// Returns the name of a trusted key and the repositories that it may write to. Fails if the key is not trusted.
pub(super) fn trusted(view: &dyn MetadataView, key: &PublicKey) -> Result<(String, Selection)> {
    let mut keys = resource::list::<TrustedKeys>(view, "", None, usize::MAX)?.into_iter();
    match keys.find(|stored| kinds::public_key(&stored.body).as_ref() == Some(key)) {
        Some(stored) => Ok((stored.name, kinds::scope_of(&stored.body))),
        None => Err(AdminError::Precondition(format!(
            "the snapshot is signed by the unknown key {}; if this key is yours, add it with \
             `clusterctl snapshot trust add`",
            key.fingerprint()
        ))),
    }
}

impl Job {
    pub(super) fn judge(&self, view: &dyn MetadataView) -> Result<Verdict> {
        let (signer, scope) = self
            .key
            .as_ref()
            .map(|key| trusted(view, key))
            .transpose()?
            .unzip();
        let mut verdict = Verdict {
            planned_at: view.applied(),
            signer,
            scope: scope.unwrap_or_default(),
            standing: Standing::New,
            previous: None,
            tags: Vec::new(),
            warnings: self
                .set
                .iter()
                .flat_map(|set| set.warnings.iter().take(WARNINGS_MAX).cloned())
                .collect(),
            pruned: Vec::new(),
            selections: Vec::new(),
            covered: Covered::new(),
        };
        self.check_names(&verdict)?;
        let maps = self.map.to_strings();
        let history = records::<Imports>(view)?
            .into_iter()
            .map(|stored| stored.body);
        let history = history.filter(|record| Some(&record.signer) == verdict.signer.as_ref());
        let (history, otherwise): (Vec<_>, Vec<_>) =
            history.partition(|record| record.maps == maps);
        self.place(view, &history, &otherwise, &mut verdict)?;
        let has_new_set = self.set.as_ref().is_some_and(|set| set.is_new);
        // The latest snapshot may be imported again with other options. The first import may have skipped deletions
        // and conflicting tags. The second import can then apply those deletions or overwrite those tags.
        let is_completed = verdict.standing == Standing::AlreadyImported
            && verdict.previous.as_ref() == Some(&self.inventory.id)
            && (self.prune || self.on_conflict == OnConflict::Overwrite || has_new_set);
        if verdict.standing == Standing::New || is_completed {
            let subject = verdict.signer.is_some().then(|| verdict.subject());
            let plan = TagPlan {
                view,
                subject: subject.as_deref(),
                on_conflict: self.on_conflict,
                prune: self.prune,
                is_set: self.set.is_some(),
                tag_unix_ms: &self.tag_unix_ms,
            };
            verdict.covered = self.covered(view, &verdict.scope, &otherwise)?;
            verdict.tags = plan.changes(&self.inventory, &self.map, &verdict.covered)?;
            self.check_replay(view, &history, &verdict.tags)?;
            self.check_replay(view, &otherwise, &verdict.tags)?;
            self.plan_pruning(view, &mut verdict)?;
            if has_new_set
                || !verdict.pruned.is_empty()
                || !verdict.selections.is_empty()
                || verdict.tags.iter().any(|tag| tag.is_applied)
            {
                verdict.standing = Standing::New;
            }
        }
        Ok(verdict)
    }

    /// Returns the local repositories that a full snapshot may prune. If the snapshot does not list a repository, and
    /// an import with a different `--map` may have created that repository, it is left out.
    fn covered(
        &self,
        view: &dyn MetadataView,
        scope: &Selection,
        otherwise: &[SnapshotRecord],
    ) -> Result<Covered> {
        let (mut covered, mut others, listed) =
            (Covered::new(), Vec::new(), &self.inventory.repositories);
        if self.inventory.base.is_some() || self.key.is_none() {
            return Ok(covered);
        }
        // Imports of image sets are skipped: they have no patterns, and the set itself protects its images from
        // pruning.
        for record in otherwise
            .iter()
            .filter(|record| kinds::selection_of(record).imageset.is_empty())
        {
            let other = (kinds::selection_of(record), PrefixMap::parse(&record.maps)?);
            others.extend(Some(other).filter(|other| !others.contains(other)));
        }
        for name in query::repositories(view, None, usize::MAX)? {
            let covers = |selection: &Selection, map: &PrefixMap| {
                map.origins(&name)
                    .iter()
                    .any(|origin| selection.has_repository(origin))
            };
            let at = self
                .map
                .origins(&name)
                .iter()
                .find_map(|origin| listed.binary_search_by_key(&origin, |one| &one.name).ok());
            let is_incomplete = self.map.origins(&name).iter().any(|origin| {
                self.inventory
                    .incomplete
                    .iter()
                    .any(|name| name == origin.as_str())
            });
            if scope.has_repository(&name)
                && !is_incomplete
                && covers(&self.inventory.selection, &self.map)
                && (at.is_some() || !others.iter().any(|(selection, map)| covers(selection, map)))
            {
                covered.push((name, at));
            }
        }
        Ok(covered)
    }

    fn moves_tag_of(
        &self,
        view: &dyn MetadataView,
        set: &str,
        changes: &[TagChange],
    ) -> Result<bool> {
        for change in changes.iter().filter(|change| change.wanted.is_some()) {
            let keepers = Keepers::of(view, &change.repository)?.except(self.set_name());
            if keepers.only(set).tag(&change.tag)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn set_name(&self) -> &str {
        self.set.as_ref().map_or("", |set| &set.name)
    }

    fn check_names(&self, verdict: &Verdict) -> Result<()> {
        let mut names = BTreeSet::new();
        for repository in &self.inventory.repositories {
            let name = self.map.apply(&repository.name)?;
            if !verdict.scope.has_repository(&name) {
                return Err(AdminError::Precondition(format!(
                    "the key {} may only write to {}, not to {name}",
                    verdict.signer.as_deref().unwrap_or_default(),
                    verdict.scope.repositories.join(", ")
                )));
            }
            if let Some(name) = names.replace(name) {
                return Err(Invalid(format!(
                    "--map gives two repositories the name {name}; map them to different names"
                ))
                .into());
            }
        }
        Ok(())
    }

    /// Determines whether the snapshot is new, was already imported, or lacks its base. `history` lists this signer's
    /// earlier imports with the same `--map`, and `otherwise` those with a different one.
    fn place(
        &self,
        view: &dyn MetadataView,
        history: &[SnapshotRecord],
        otherwise: &[SnapshotRecord],
        verdict: &mut Verdict,
    ) -> Result<()> {
        let inventory = &self.inventory;
        let is_alike =
            |record: &&SnapshotRecord| kinds::selection_of(record) == inventory.selection;
        if !self.allow_older && history.iter().any(|record| record.id == inventory.id) {
            verdict.previous = history
                .iter()
                .rfind(is_alike)
                .map(|record| record.id.clone());
            // Importing the newest snapshot again is harmless, but an older snapshot is rejected as a replay.
            self.check_replay(view, history, &[])?;
            verdict.standing = Standing::AlreadyImported;
            return Ok(());
        }
        let Some(base) = &inventory.base else {
            return Ok(());
        };
        if let Some(at) = history.iter().rposition(|record| record.id == *base) {
            verdict.previous = Some(base.clone());
            match history[at + 1..].iter().rfind(is_alike) {
                // After the base was imported, an even older snapshot was imported. The cluster is therefore no longer
                // in the state that the delta builds on.
                Some(last)
                    if last.source_cluster == history[at].source_cluster
                        && last.source_revision < history[at].source_revision =>
                {
                    verdict.previous = Some(last.id.clone());
                    verdict.standing = Standing::BaseMissing;
                }
                Some(last) if last.id != inventory.id => verdict.warnings.push(format!(
                    "snapshot {} was imported after this delta's base. If that snapshot changed a \
                     tag and the source changed it back later, the tag may not be reverted here. \
                     This happens only if the source no longer lists that \
                     snapshot as a base",
                    last.id
                )),
                _ => {}
            }
            return Ok(());
        }
        if let Some(record) = otherwise.iter().find(|record| record.id == *base) {
            let maps = if record.maps.is_empty() {
                "no --map".to_owned()
            } else {
                format!("--map {}", record.maps.join(" --map "))
            };
            return Err(AdminError::Precondition(format!(
                "the base snapshot {base} was imported with {maps}; import this delta with the \
                 same mapping"
            )));
        }
        let of_source = history
            .iter()
            .filter(|record| record.source_cluster == inventory.source.cluster);
        let nearest = of_source.max_by_key(|record| {
            (
                kinds::selection_of(record) == inventory.selection,
                record.source_revision,
            )
        });
        verdict.previous = nearest.map(|record| record.id.clone());
        verdict.standing = Standing::BaseMissing;
        Ok(())
    }

    /// Rejects a snapshot if a newer snapshot of the same signer has already been imported, and the older one would
    /// change tags that the newer one covers. Snapshots whose selections do not overlap can be imported in any order.
    fn check_replay(
        &self,
        view: &dyn MetadataView,
        history: &[SnapshotRecord],
        changes: &[TagChange],
    ) -> Result<()> {
        let inventory = &self.inventory;
        // Revisions are only comparable within one cluster ID. After a restore or recovery, the source has a new ID and
        // its revisions may have gone back, so compare creation times.
        let is_newer = |record: &&SnapshotRecord| {
            if record.source_cluster == inventory.source.cluster {
                record.source_revision > inventory.source.revision
            } else {
                record.created_unix_ms > inventory.created_unix_ms
            }
        };
        for record in history
            .iter()
            .rev()
            .filter(is_newer)
            .filter(|_| !self.allow_older)
        {
            let (covered, map) = (kinds::selection_of(record), PrefixMap::parse(&record.maps)?);
            // Signature tags are exported even if they do not match the tag patterns.
            let has_tag = |tag: &Tag| {
                covered.has_tag(tag)
                    || (covered == inventory.selection && airgap::attached_to(tag).is_some())
            };
            let listed = inventory
                .repositories
                .iter()
                .filter(|repository| map == self.map && covered.has_repository(&repository.name));
            // If the newer snapshot has the same selection, the older one is rejected regardless of its content. The
            // older snapshot could bring back a deleted referrer, and even if it were empty, its import would be
            // recorded as a rollback.
            let is_superseded = covered == inventory.selection && map == self.map;
            let mut listed = listed.flat_map(|repository| {
                let deleted = repository.deleted.iter().map(|tag| &tag.name);
                repository.tags.iter().map(|tag| &tag.name).chain(deleted)
            });
            let is_covered = |name: &RepositoryName| {
                map.origins(name)
                    .iter()
                    .any(|origin| covered.has_repository(origin))
            };
            // If the newer snapshot is of a different image set, it only keeps the older snapshot from moving the tags
            // in that set.
            let set = set_import::local_name(&record.signer, &covered.imageset);
            let undoes_set =
                !covered.imageset.is_empty() && self.moves_tag_of(view, &set, changes)?;
            if undoes_set
                || is_superseded
                || listed.any(has_tag)
                || changes
                    .iter()
                    .any(|change| has_tag(&change.tag) && is_covered(&change.repository))
            {
                return Err(AdminError::Precondition(format!(
                    "snapshot {} is older than {}, which was imported earlier; use --allow-older \
                     to roll back to the older snapshot",
                    inventory.id, record.id
                )));
            }
        }
        Ok(())
    }
}
