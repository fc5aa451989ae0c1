//! Imports an archive in three steps: ask the cluster which blobs it needs, upload those blobs, and commit. Every step
//! can be retried on any node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use archive::{Archive, ArchiveError};
use futures::{StreamExt as _, TryStreamExt as _};
use input::counted;
use oci::Digest;
use proto::admin::{ImportOptions, ImportReport, ImportStatus, NeededBlob};
use tokio::time::Instant;

use super::layers::{self, LayerError};
use super::{blocking, upload};
use crate::batches;
use crate::client::{self, CommandError, ELECTION_TIME, Endpoints};
use crate::hold::holding;
use crate::holders::Holders;
use crate::progress::Progress;

/// The number of large blobs, or of batches of small ones, that are uploaded concurrently.
const PARALLEL: usize = 4;

/// The result of an import.
pub(crate) struct Outcome {
    pub(crate) report: ImportReport,
    /// The number of blobs that were sent, or that a dry run would send.
    pub(crate) blobs: u64,
    pub(crate) bytes: u64,
    /// The blobs that could not be uploaded because they are corrupt or unreadable. If there are any, nothing was
    /// committed. This applies only to the archives of other tools. In a signed snapshot, such a blob causes an error
    /// instead.
    pub(crate) damaged: BTreeMap<Digest, Damage>,
}

/// The reason why a blob of an archive cannot be uploaded.
pub(crate) enum Damage {
    /// The content does not match the digest.
    Corrupt,
    /// Reading the file keeps failing with this error.
    Unreadable(String),
}

struct Import<'a> {
    endpoints: Endpoints,
    archive: &'a Arc<Archive>,
    options: ImportOptions,
    /// The files whose digests a node or clusterctl has already verified, so that a retry need not hash them again.
    checked: RefCell<BTreeSet<Digest>>,
    damaged: RefCell<BTreeMap<Digest, Damage>>,
    sent: Cell<(u64, u64)>,
}

/// Imports `archive` into the cluster. If `options.commit` is false, only reports what would change.
pub(crate) async fn run(
    endpoints: &Endpoints,
    archive: &Arc<Archive>,
    options: ImportOptions,
) -> Result<Outcome, CommandError> {
    let import = Import {
        endpoints: endpoints.with_members().await?,
        archive,
        options: ImportOptions {
            signature: archive
                .signature
                .as_ref()
                .map(|(file, _)| file.clone().into()),
            inventory_bytes: archive.inventory_bytes(),
            tag_unix_ms: archive.tag_unix_ms.clone(),
            upstreams: archive.inventory.upstreams.clone().into_iter().collect(),
            incomplete_repositories: archive.inventory.incomplete.clone(),
            ..options
        },
        checked: RefCell::default(),
        damaged: RefCell::default(),
        sent: Cell::default(),
    };
    let report = loop {
        // After a retryable error, keep retrying for as long as an election may take. Start that period again if more
        // blobs were uploaded in the meantime.
        let before = import.sent.get();
        let attempt = match import.attempt().await {
            Err(error) if error.may_pass() => {
                eprintln!("clusterctl: {error}; resuming");
                client::insist(
                    &import.endpoints,
                    Instant::now() + ELECTION_TIME,
                    async || import.attempt().await,
                )
                .await
            }
            done => done,
        };
        match attempt {
            Err(error) if error.may_pass() && import.sent.get() != before => {}
            done => break done?,
        }
    };
    let needed = (
        report.needed.len() as u64,
        report.needed.iter().map(|blob| blob.size_bytes).sum(),
    );
    let (blobs, bytes) = if import.options.commit {
        import.sent.get()
    } else {
        needed
    };
    Ok(Outcome {
        report,
        blobs,
        bytes,
        damaged: import.damaged.into_inner(),
    })
}

async fn unpack(holders: &Arc<Holders>, base: Digest) -> Result<delta::Base, CommandError> {
    layers::unpack(holders, base).await.map_err(|error| {
        let message = format!("failed to read the base layer to which a patch applies: {error}");
        // A failed download is retryable. If the node found its copy of the base layer corrupt, the next attempt
        // reports that layer as missing.
        if matches!(error, LayerError::Fetch(_)) {
            CommandError::Unavailable(message)
        } else {
            CommandError::Refused(message)
        }
    })
}

impl Import<'_> {
    async fn ask(&self, commit: bool) -> Result<ImportReport, CommandError> {
        let options = ImportOptions {
            commit,
            ..self.options.clone()
        };
        upload::ask(
            client::snapshot(&self.endpoints).await?,
            self.archive,
            options,
        )
        .await
    }

    async fn attempt(&self) -> Result<ImportReport, CommandError> {
        let mut report = self.ask(false).await?;
        let repairs = report.status() == ImportStatus::AlreadyImported && !report.needed.is_empty();
        if !self.options.commit || !(report.status() == ImportStatus::Ready || repairs) {
            return Ok(report);
        }
        report.tags = Vec::new();
        let parsed = |blob: NeededBlob| Some((Digest::parse(&blob.digest).ok()?, blob));
        let needed: Vec<_> = std::mem::take(&mut report.needed)
            .into_iter()
            .filter_map(parsed)
            .collect();
        self.check_the_rest(&needed).await?;
        let work = async {
            self.stage(needed).await?;
            if self.damaged.borrow().is_empty() {
                self.ask(true).await.map(Some)
            } else {
                Ok(None)
            }
        };
        let committed = holding(&self.endpoints, async |_| work.await);
        match Box::pin(committed).await? {
            Some(report) if report.status() == ImportStatus::Ready => {
                Err(CommandError::Unavailable(format!(
                    "{} lost a copy during the import",
                    counted(report.needed.len(), "blob")
                )))
            }
            Some(mut report) if repairs => {
                report.warnings.push(format!(
                    "{} had to be sent again, because the cluster held no intact copy",
                    counted(self.sent.get().0, "blob")
                ));
                Ok(report)
            }
            committed => Ok(committed.unwrap_or(report)),
        }
    }

    /// Verifies the snapshot's blobs that will not be uploaded. A corrupt snapshot is rejected entirely, even if the
    /// cluster already has the affected blob.
    async fn check_the_rest(&self, needed: &[(Digest, NeededBlob)]) -> Result<(), CommandError> {
        if self.archive.signature.is_none() {
            return Ok(());
        }
        let needed: BTreeSet<&Digest> = needed.iter().map(|(digest, _)| digest).collect();
        let is_left = |file: &&airgap::File| {
            !needed.contains(&file.digest) && !self.checked.borrow().contains(&file.digest)
        };
        let files: Vec<airgap::File> = self
            .archive
            .inventory
            .blobs()
            .filter(is_left)
            .copied()
            .collect();
        let (archive, progress) = (
            self.archive.clone(),
            Progress::of_bytes("verifying", files.iter().map(|file| file.size).sum()),
        );
        let checked = blocking(move || {
            archive
                .verify(&files, |bytes| progress.add_bytes(bytes))
                .map(|()| files)
        })
        .await??;
        self.checked
            .borrow_mut()
            .extend(checked.iter().map(|file| file.digest));
        Ok(())
    }

    /// Classifies an upload's error. Returns the kind of damage if only this blob is affected, so that the import can
    /// continue without it. Otherwise, and always for a signed snapshot, returns the error.
    async fn damage(&self, digest: Digest, error: ArchiveError) -> Result<Damage, CommandError> {
        let archive = self.archive.clone();
        match &error {
            _ if archive.signature.is_some() => {}
            ArchiveError::DigestMismatch(_) => return Ok(Damage::Corrupt),
            ArchiveError::Io { source, .. } => {
                let is_unreadable = blocking(move || archive.is_unreadable(&digest)).await?;
                if is_unreadable {
                    return Ok(Damage::Unreadable(source.to_string()));
                }
            }
            _ => {}
        }
        Err(self.archive.blame(error).into())
    }

    async fn stage(&self, needed: Vec<(Digest, NeededBlob)>) -> Result<(), CommandError> {
        let progress = Progress::of_bytes(
            "importing",
            needed.iter().map(|(_, blob)| blob.size_bytes).sum(),
        );
        let (mut clients, members) = (
            BTreeMap::new(),
            client::status(&self.endpoints).await?.members,
        );
        for address in BTreeSet::from_iter(needed.iter().map(|(_, blob)| &blob.grpc_address)) {
            let node = match members
                .iter()
                .find(|member| member.grpc_address == *address)
            {
                Some(member) => self.endpoints.of(member),
                None if address.is_empty() => self.endpoints.clone(),
                None => self.endpoints.at(address),
            };
            clients.insert(address.clone(), client::snapshot(&node).await?);
        }
        let holders = Arc::new(Holders::new(
            &self.endpoints,
            client::backup(&self.endpoints).await?,
        ));
        // Apply only one patch at a time, because each uses all cores and a lot of memory.
        let patching = tokio::sync::Mutex::new(());
        let stage_one = async |(digest, blob): (Digest, NeededBlob)| {
            let (_turn, base) = match self.archive.inventory.patch(&digest) {
                Some(patch) => (
                    Some(patching.lock().await),
                    Some(unpack(&holders, patch.base).await?),
                ),
                None => (None, None),
            };
            let (client, bytes) = (clients[&blob.grpc_address].clone(), blob.size_bytes);
            match upload::stage(client, self.archive, (digest, blob), base, progress.clone())
                .await?
            {
                Ok(()) => self.note_sent(digest, bytes),
                Err(error) => {
                    let damage = self.damage(digest, error).await?;
                    self.damaged.borrow_mut().insert(digest, damage);
                }
            }
            Ok::<_, CommandError>(())
        };
        let staged = futures::stream::iter(self.batches(needed)).map(async |batch| {
            let mut stored = Vec::new();
            if let [(_, first), _, ..] = &batch[..] {
                let client = clients[&first.grpc_address].clone();
                stored = upload::stage_small(client, self.archive, batch.clone()).await?;
            }
            let mut rest = Vec::new();
            for (position, (digest, blob)) in batch.into_iter().enumerate() {
                if stored.get(position) == Some(&true) {
                    progress.add_bytes(blob.size_bytes);
                    self.note_sent(digest, blob.size_bytes);
                } else {
                    rest.push((digest, blob));
                }
            }
            for blob in rest {
                stage_one(blob).await?;
            }
            Ok(())
        });
        staged.buffer_unordered(PARALLEL).try_collect().await
    }

    /// Groups the small blobs that go to the same node.
    fn batches(&self, needed: Vec<(Digest, NeededBlob)>) -> Vec<Vec<(Digest, NeededBlob)>> {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (digest, blob) in needed {
            let of_node = by_node.entry(blob.grpc_address.clone()).or_default();
            of_node.push((digest, blob));
        }
        let size_bytes = |(digest, blob): &(Digest, NeededBlob)| {
            let is_whole = self.archive.inventory.patch(digest).is_none();
            is_whole.then_some(blob.size_bytes)
        };
        Vec::from_iter(
            by_node
                .into_values()
                .flat_map(|blobs| batches::of(blobs, size_bytes)),
        )
    }

    fn note_sent(&self, digest: Digest, bytes: u64) {
        self.checked.borrow_mut().insert(digest);
        self.sent
            .update(|(blobs, total)| (blobs + 1, total + bytes));
    }
}
