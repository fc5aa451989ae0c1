//! Exports snapshots. Streams the inventory and manifests from a consistent checkpoint, and stores the records on which
//! later delta snapshots are based.

use std::collections::BTreeSet;
use std::sync::Arc;

use airgap::{Inventory, NEWEST_FORMAT, Selection, Source};
use bytes::Bytes;
use metadata::command::Command;
use metadata::feature_level::FLOOR;
use metadata::query;
use metadata::resource::{self, ABSENT};
use metadata::view::MetadataView;
use mirror::cache::Cache;
use oci::{Digest, Platforms};
use proto::admin::ExportNotes;
use proto::resource::SnapshotRecord;
use storage::state::StateCheckpoint;
use tokio::sync::mpsc;

use super::cut::{self, Cut};
use super::kinds::{self, Exports, StateChunks};
use super::state::{self, State};
use super::{RECORDS_MAX, Snapshots, bases, expiry, records, set_export};
use crate::accounts::deletions;
use crate::change::Proposal;
use crate::{AdminError, Change, Principal, Result, blocking, deadline};

const PART_BYTES: usize = 1 << 20;
const PART_LAYERS: usize = 1000;

/// The options of a snapshot export.
pub struct ExportOptions {
    /// The repositories and tags to export.
    pub selection: Selection,
    /// For a delta, the ID of the snapshot that the destination already has.
    pub base: Option<String>,
    /// The digests from the base snapshot that the destination reported as missing.
    pub missing: BTreeSet<Digest>,
    /// If true, also exports repositories that a placement rule restricts to certain regions.
    pub ignore_residency: bool,
    /// True if the caller encrypts the archive.
    pub is_encrypted: bool,
    /// If true, only computes the inventory. No manifests are sent and the export is not recorded.
    pub dry_run: bool,
    /// The platforms to export from each multi-platform index.
    pub platforms: Platforms,
    /// From 2 on, the notes offer base layers for patches. The value 0 turns off `ExportPart::Notes`.
    pub max_format: u32,
}

/// One message of an export stream. The variants are sent in the order in which they are listed.
pub enum ExportPart {
    /// Warnings for the operator, and candidate base layers for binary patches.
    Notes(ExportNotes),
    /// The next bytes of the inventory.
    Inventory(Bytes),
    /// The next batch of manifest bodies, in the inventory's order.
    Manifests(Vec<Bytes>),
}

type Sender = mpsc::Sender<Result<ExportPart>>;

impl Snapshots {
    /// Streams the inventory and manifests of a snapshot of `checkpoint`. The caller fetches the blobs itself, and must
    /// have protected them from garbage collection with a hold before taking the checkpoint.
    #[crate::boxed]
    pub async fn export(
        &self,
        principal: &Principal,
        checkpoint: Box<dyn StateCheckpoint>,
        options: ExportOptions,
    ) -> Result<mpsc::Receiver<Result<ExportPart>>> {
        principal.authorize()?;
        options.selection.validate()?;
        self.admin.log.require_level(FLOOR, deadline()).await?;
        let turn = self.take_turn().await?;
        let (sender, receiver) = runtime::blocking_channel(2);
        let (service, name) = (self.clone(), principal.name().to_owned());
        drop(self.admin.work.spawn("export a snapshot", async move {
            if let Err(error) = service
                .send_export(&name, checkpoint.into(), options, &sender)
                .await
            {
                let _ = sender.send(Err(error)).await;
            }
            drop(turn);
        }));
        Ok(receiver)
    }

    async fn send_export(
        &self,
        principal: &str,
        checkpoint: Arc<dyn StateCheckpoint>,
        options: ExportOptions,
        sender: &Sender,
    ) -> Result<()> {
        let (dry_run, ignored_residency, view) = (
            options.dry_run,
            options.ignore_residency,
            checkpoint.clone(),
        );
        let (platforms, has_notes) = (options.platforms.to_strings(), options.max_format > 0);
        let is_encrypted = options.is_encrypted;
        let (now_ms, cache) = (self.admin.now_ms(), self.cache.clone());
        let (inventory, json, state, mut notes) = blocking(move || {
            let (inventory, state, notes) = read(&*view, |view| {
                compute(view, cache.as_deref(), options, now_ms)
            })?;
            let json = Bytes::from(inventory.to_json()?);
            Ok((inventory, json, state.encode(), notes))
        })
        .await?;
        // Record the export before sending any content, so that every export appears in the audit log.
        if !dry_run {
            let record = SnapshotRecord {
                state_bytes: Some(state.len() as u64),
                ignored_residency,
                is_encrypted,
                platforms,
                ..kinds::record_of(&inventory)
            };
            let put = resource::put::<Exports>(&inventory.id, record, Some(ABSENT))?;
            self.admin.propose(put, principal).await?;
            for chunk in state::chunks(&inventory.id, &state) {
                self.admin.propose(chunk?, principal).await?;
            }
        }
        let sender = sender.clone();
        blocking(move || {
            let send = |part| {
                runtime::blocking_send(&sender, Ok(part))
                    .map_err(|_| AdminError::Unavailable("the client disconnected".to_owned()))
            };
            if has_notes {
                let layers = std::mem::take(&mut notes.layers);
                send(ExportPart::Notes(notes))?;
                for layers in layers.chunks(PART_LAYERS) {
                    send(ExportPart::Notes(ExportNotes {
                        layers: layers.to_vec(),
                        ..ExportNotes::default()
                    }))?;
                }
            }
            json.chunks(PART_BYTES)
                .try_for_each(|piece| send(ExportPart::Inventory(json.slice_ref(piece))))?;
            drop(json);
            if dry_run {
                return Ok(());
            }
            read(&*checkpoint, |view| send_manifests(view, &inventory, send))
        })
        .await
    }

    /// Marks an export as complete. Deletes the oldest export records and delta bases that exceed the limits.
    #[crate::boxed]
    pub async fn finish_export(&self, principal: &Principal, id: &str) -> Result<Change> {
        self.finish_patched_export(principal, id, 0).await
    }

    /// Like [`Snapshots::finish_export`], but subtracts the bytes saved by layer patches from the export's recorded
    /// size.
    #[crate::boxed]
    pub async fn finish_patched_export(
        &self,
        principal: &Principal,
        id: &str,
        saved_bytes: u64,
    ) -> Result<Change> {
        let planned = self.admin.change(principal, |view| {
            let (mut plan, stored) = (Proposal::default(), records::<Exports>(view)?);
            let kept = expiry::kept(stored.iter().rev().map(|stored| &stored.body), id);
            for (age, stored) in stored.into_iter().rev().enumerate() {
                let mut record = stored.body;
                if record.id == id {
                    if !record.finished {
                        record.content_bytes = record.content_bytes.saturating_sub(saved_bytes);
                    }
                    record.finished = true;
                    plan.last = Some(resource::put::<Exports>(id, record, Some(stored.revision))?);
                } else if !kept.contains(&record.id)
                    && (record.state_bytes.is_some() || age >= RECORDS_MAX)
                {
                    plan.commands.extend(deletions::<StateChunks>(
                        view,
                        &state::chunk_prefix(&record.id),
                        |_| true,
                    )?);
                    plan.commands.push(retired(record, age)?);
                }
            }
            match plan.last {
                Some(_) => Ok(plan),
                None => Err(AdminError::NotFound(format!("the export {id:?}"))),
            }
        });
        planned.await
    }
}

fn retired(record: SnapshotRecord, age: usize) -> Result<Command> {
    let id = record.id.clone();
    if !record.finished || age >= RECORDS_MAX {
        return Ok(resource::delete::<Exports>(&id, None));
    }
    Ok(resource::put::<Exports>(
        &id,
        SnapshotRecord {
            state_bytes: None,
            ..record
        },
        None,
    )?)
}

fn read<T>(
    checkpoint: &dyn StateCheckpoint,
    reader: impl FnOnce(&dyn MetadataView) -> Result<T>,
) -> Result<T> {
    let (mut reader, mut outcome) = (Some(reader), None);
    checkpoint.read(&mut |view| {
        outcome = reader.take().map(|reader| reader(view));
        Ok(())
    })?;
    outcome.unwrap_or_else(|| {
        Err(AdminError::Internal(
            "failed to read the checkpoint".to_owned(),
        ))
    })
}

fn compute(
    view: &dyn MetadataView,
    cache: Option<&Cache>,
    options: ExportOptions,
    created_unix_ms: u64,
) -> Result<(Inventory, State, ExportNotes)> {
    require_encryption(view, &options)?;
    let base = options
        .base
        .as_deref()
        .map(|id| State::as_base(view, id, &options.selection))
        .transpose()?;
    let mut inventory = Inventory {
        id: new_id(created_unix_ms),
        created_unix_ms,
        source: source_of(view)?,
        base: options.base,
        resent: options.missing.iter().copied().collect(),
        selection: options.selection,
        ..Inventory::default()
    };
    let (mut platforms, mut notes) = (options.platforms.clone(), ExportNotes::default());
    if !inventory.selection.imageset.is_empty() {
        let set;
        (set, notes) = set_export::resolved(view, cache, &inventory.selection.imageset)?;
        platforms = Platforms::parse(&set.platforms).unwrap_or_default();
        inventory.imageset = Some(set);
    }
    let allows_patches = options.max_format >= NEWEST_FORMAT;
    let mut base = base.unwrap_or_default();
    base.once_missing.extend(
        options
            .missing
            .iter()
            .filter(|blob| base.blobs.remove(blob)),
    );
    let (state, remarks) = Cut::run(view, &mut inventory, &base, &platforms)?;
    if inventory.base.is_none() && inventory.repositories.is_empty() {
        let mut causes = vec!["the selection has no image to export".to_owned()];
        causes.extend(notes.warnings.into_iter().chain(remarks.warnings()));
        return Err(AdminError::Precondition(causes.join("; ")));
    }
    if !options.ignore_residency {
        cut::check_residency(view, &inventory)?;
    }
    let differs = differs_from_base(view, &inventory, &options.platforms)?;
    notes
        .warnings
        .extend(remarks.warnings().into_iter().chain(differs));
    // A delta lists its deletions, so there an absent image is not taken for a deleted one.
    if inventory.base.is_none() {
        notes.incomplete_repositories.extend(remarks.incomplete);
    }
    if let Some(cache) = cache.filter(|_| inventory.imageset.is_none()) {
        for repository in &inventory.repositories {
            let registry = cache.registry_of(view, &repository.name)?;
            notes.upstreams.extend(registry);
        }
    }
    if allows_patches {
        notes.layers = bases::find(view, &inventory, &base)?;
    }
    Ok((inventory, state, notes))
}

fn source_of(view: &dyn MetadataView) -> Result<Source> {
    Ok(Source {
        cluster: query::cluster(view)?
            .map(|cluster| cluster.cluster_id)
            .unwrap_or_default(),
        revision: view.applied().0,
    })
}

/// Fails if the export would be the unencrypted delta of an encrypted snapshot.
fn require_encryption(view: &dyn MetadataView, options: &ExportOptions) -> Result<()> {
    let base = options
        .base
        .as_deref()
        .filter(|_| !options.is_encrypted && !options.dry_run);
    let base = base
        .map(|id| resource::get::<Exports>(view, id))
        .transpose()?
        .flatten();
    base.filter(|base| base.body.is_encrypted).map_or(Ok(()), |base| {
        Err(AdminError::Precondition(format!(
            "the snapshot {} was encrypted, so its delta needs --recipient too; for an unencrypted archive, export a full snapshot",
            base.name
        )))
    })
}

/// Returns a warning if the delta selects other repositories, tags or platforms than its base did.
fn differs_from_base(
    view: &dyn MetadataView,
    inventory: &Inventory,
    platforms: &Platforms,
) -> Result<Option<String>> {
    let Some(id) = &inventory.base else {
        return Ok(None);
    };
    let differs = resource::get::<Exports>(view, id)?.is_some_and(|base| {
        kinds::selection_of(&base.body) != inventory.selection
            || base.body.platforms != platforms.to_strings()
    });
    Ok(differs
        .then(|| "--repos, --tags or --platform differ from those of the base snapshot".to_owned()))
}

/// Generates a snapshot ID from the time and a random suffix, such as `20261225-140300-1a2b3c4d`.
fn new_id(unix_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(unix_ms);
    let time = humantime::format_rfc3339_seconds(time).to_string();
    format!(
        "{}-{:08x}",
        time.replace(['-', ':', 'Z'], "").replace('T', "-"),
        rand::random::<u32>()
    )
}

fn send_manifests(
    view: &dyn MetadataView,
    inventory: &Inventory,
    send: impl Fn(ExportPart) -> Result<()>,
) -> Result<()> {
    let (mut bodies, mut bytes) = (Vec::new(), 0);
    for (repository, manifest) in inventory.manifests() {
        let body = query::manifest_body(view, &repository.name, &manifest.digest)?;
        let body = body.ok_or_else(|| {
            AdminError::Internal(format!("manifest {} has no body", manifest.digest))
        })?;
        bytes += body.len();
        bodies.push(body);
        if bytes >= PART_BYTES {
            send(ExportPart::Manifests(std::mem::take(&mut bodies)))?;
            bytes = 0;
        }
    }
    send(ExportPart::Manifests(bodies))
}
