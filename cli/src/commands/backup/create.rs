//! `clusterctl backup create`.

use futures::{StreamExt as _, TryStreamExt as _};
use input::{counted, plural};
use proto::admin::backup_client::BackupClient;
use proto::admin::read_state_reply::Part;
use proto::admin::{ReadStateReply, ReadStateRequest};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::CreateArguments;
use super::claim::Claim;
use super::layout::{self, Ancestor, Entry, MISSING_MAX, Secrets, Summary};
use super::place::{Place, Writer};
use super::source::{Entries, Measured, Present};
use crate::client::{self, CommandError, Endpoints};
use crate::commands::placement;
use crate::hold::holding;
use crate::holders::{Download, Failure, Fetched, Holders, Located, Receiver};
use crate::output::{self, Format};
use crate::placement_rules::RulesFile;
use crate::progress::Progress;

/// Blobs that are looked for, and located, at once.
const BATCH: usize = 500;
/// Stored passwords that a backup names.
const SECRETS_NAMED: usize = 100;

/// What was done besides.
#[derive(Debug, Default)]
struct Written {
    blobs: u64,
    bytes: u64,
}

/// Makes a backup and says what is in it.
pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: CreateArguments,
) -> Result<(), CommandError> {
    let place = Place::create(&arguments.to).await?;
    // A place that cannot be used should be known before the cluster is asked for anything.
    layout::backup_ids(&place).await?;
    let client = client::backup(endpoints).await?;
    super::reserve::fill(&place).await;
    let made = holding(endpoints, async |hold| {
        create(endpoints, client, hold, &place, &arguments).await
    });
    let (summary, written) = Box::pin(made).await?;
    match format {
        Format::Json => println!("{:#}", as_json(&summary, &written)),
        Format::Table => {
            println!(
                "backup {} of cluster {} at log index {}: {}, {}; {} of them copied now, {}",
                summary.id,
                summary.cluster_id,
                summary.log_index,
                counted(summary.blobs, "blob"),
                output::size(summary.blob_bytes),
                written.blobs,
                output::size(written.bytes)
            );
            for digest in &summary.missing {
                println!("missing: {digest}");
            }
        }
    }
    Ok(())
}

fn as_json(summary: &Summary, written: &Written) -> Value {
    json!({
        "id": summary.id, "cluster_id": summary.cluster_id, "log_index": summary.log_index,
        "created_at_unix_ms": summary.created_at_unix_ms, "blobs": summary.blobs,
        "blob_bytes": summary.blob_bytes, "state_bytes": summary.state.bytes,
        "written_blobs": written.blobs, "written_bytes": written.bytes,
        "missing": summary.missing,
    })
}

async fn create(
    endpoints: &Endpoints,
    client: BackupClient<Channel>,
    hold: u64,
    place: &Place,
    arguments: &CreateArguments,
) -> Result<(Summary, Written), CommandError> {
    let rules = placement::status(&mut client::placement(endpoints).await?).await?;
    let mut summary = save_state(client.clone(), hold, place).await?;
    summary.rules = RulesFile {
        revision: None,
        ..RulesFile::of(rules)
    };
    // From here on whoever deletes knows what this backup needs.
    let claim = Claim::begin(place, &summary.id).await?;
    let written = copy_blobs(endpoints, client, place, arguments, &mut summary).await;
    claim.end().await;
    Ok((summary, written?))
}

/// Copies what the place lacks, and makes the backup complete.
async fn copy_blobs(
    endpoints: &Endpoints,
    client: BackupClient<Channel>,
    place: &Place,
    arguments: &CreateArguments,
    summary: &mut Summary,
) -> Result<Written, CommandError> {
    let mut progress = Progress::new("copied", summary.blobs);
    if arguments.report_backlog {
        progress.report_backlog(absent_bytes(place, &summary.id).await?);
    }
    let holders = Holders::new(endpoints, client);
    let mut entries = Entries::open(place, &summary.id).await?;
    let mut present = Present::default();
    let mut written = Written::default();
    loop {
        let batch = entries.batch(BATCH).await?;
        if batch.is_empty() {
            break;
        }
        let mut wanted = Vec::new();
        for entry in batch {
            match present.contains(place, &entry).await? {
                true => progress.add_blob(),
                false => wanted.push(entry),
            }
        }
        let lost = copy_all(&holders, place, &wanted, arguments, &progress).await?;
        for entry in wanted.iter().filter(|entry| !lost.contains(entry)) {
            written.blobs += 1;
            written.bytes += entry.size_bytes;
        }
        let lost = lost.iter().map(|entry| entry.digest.to_string());
        summary.missing.extend(lost);
        if summary.missing.len() > MISSING_MAX {
            break;
        }
    }
    check_missing(&summary.missing, arguments.allow_missing)?;
    if place.read(&layout::list_path(&summary.id)).await?.is_none() {
        return Err(CommandError::Refused(format!(
            "backup {} was deleted while it was being created",
            summary.id
        )));
    }
    summary.save(place).await?;
    Ok(written)
}

/// Returns the total size of the backup's blobs that the store does not have yet.
async fn absent_bytes(place: &Place, id: &str) -> Result<u64, CommandError> {
    let (mut entries, mut present) = (Entries::open(place, id).await?, Present::default());
    let mut bytes = 0;
    while let Some(entry) = entries.next().await? {
        if !present.contains(place, &entry).await? {
            bytes += entry.size_bytes;
        }
    }
    Ok(bytes)
}

fn check_missing(missing: &[String], allow_missing: bool) -> Result<(), CommandError> {
    if missing.is_empty() || (allow_missing && missing.len() <= MISSING_MAX) {
        return Ok(());
    }
    Err(CommandError::Refused(format!(
        "{} no copy on any node (for example {}); use --allow-missing to skip up to {MISSING_MAX} \
         such blobs and record them as missing",
        plural(missing.len(), "blob has", "blobs have"),
        missing[0]
    )))
}

/// Copies blobs to the place. Returns those that no node has, or delivers.
async fn copy_all(
    holders: &Holders,
    place: &Place,
    wanted: &[Entry],
    arguments: &CreateArguments,
    progress: &Progress,
) -> Result<Vec<Entry>, CommandError> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let located: Vec<Located> = holders
        .locate_to_copy(&Vec::from_iter(wanted.iter().map(|entry| entry.digest)))
        .await?;
    futures::stream::iter(wanted.iter().zip(located))
        .map(|(entry, located)| async move {
            let fetched = holders
                .copy(
                    &entry.digest,
                    located,
                    &mut BlobCopy {
                        entry,
                        place,
                        progress,
                    },
                )
                .await?;
            progress.add_blob();
            match fetched {
                Fetched::Copied => Ok(None),
                Fetched::Lost => Ok(Some(*entry)),
                // Its last copy may be damaged, or on a node that is gone.
                Fetched::Withheld(_) if arguments.allow_missing => Ok(Some(*entry)),
                Fetched::Withheld(reason) => Err(CommandError::Unavailable(format!(
                    "failed to fetch {} from any node: {reason}; use --allow-missing to skip it",
                    entry.digest
                ))),
            }
        })
        .buffer_unordered(arguments.parallel)
        .try_filter_map(|lost| async move { Ok(lost) })
        .try_collect()
        .await
}

/// A blob on its way from a node to the place.
pub(super) struct BlobCopy<'a> {
    pub(super) entry: &'a Entry,
    pub(super) place: &'a Place,
    pub(super) progress: &'a Progress,
}

impl Receiver for BlobCopy<'_> {
    fn offset(&self) -> u64 {
        0
    }

    async fn receive(&mut self, mut download: Download) -> Result<(), Failure> {
        let digest = self.entry.digest;
        let mut writer = self
            .place
            .writer(&layout::blob_path(&digest), self.entry.size_bytes);
        let received = async {
            let mut hasher = oci::Hasher::new(digest.algorithm());
            while let Some(piece) = download.next().await? {
                hasher.update(&piece);
                writer.write(&piece).await?;
                self.progress.add_bytes(piece.len() as u64);
            }
            match hasher.finish() {
                found if found == digest => Ok(()),
                _ => Err(Failure::Node("digest mismatch".to_owned())),
            }
        };
        match received.await {
            Ok(()) => Ok(writer.finish().await?),
            Err(failure) => {
                writer.abandon().await;
                Err(failure)
            }
        }
    }
}

/// Saves the state and the list of its blobs.
async fn save_state(
    mut client: BackupClient<Channel>,
    hold: u64,
    place: &Place,
) -> Result<Summary, CommandError> {
    // Before the state is read, so that a backup which is made meanwhile is not among them.
    let mut earlier = Vec::new();
    for id in layout::backup_ids(place).await? {
        earlier.extend(Summary::load(place, &id).await.ok().flatten());
    }
    let mut replies = client
        .read_state(ReadStateRequest { hold })
        .await?
        .into_inner();
    let first = replies.message().await?.and_then(|reply| reply.part);
    let Some(Part::Header(header)) = first else {
        return Err(cut_off());
    };
    let mut summary = Summary::new(header.cluster_id, header.log_index);
    refuse_rollback(&earlier, &summary)?;
    summary.secrets = header.secrets.map(|secrets| Secrets {
        key_ids: secrets.key_ids,
        names: secrets.names.into_iter().take(SECRETS_NAMED).collect(),
        ca_sha256: secrets.authority,
    });
    if let Some(lineage) = header.lineage {
        let ancestors = lineage.ancestors.into_iter().map(|ancestor| Ancestor {
            cluster_id: ancestor.cluster_id,
            log_index: ancestor.log_index,
            has_ended: ancestor.last_event.is_some(),
        });
        (summary.registry_id, summary.ancestors) = (Some(lineage.registry_id), ancestors.collect());
    }
    let mut files = Files {
        state: File::begin(place, &layout::state_path(&summary.id)),
        list: File::begin(place, &layout::list_path(&summary.id)),
    };
    if let Err(error) = files.receive(&mut replies, &mut summary).await {
        files.state.writer.abandon().await;
        files.list.writer.abandon().await;
        return Err(error);
    }
    summary.state = files.state.measured.clone().summary();
    summary.blob_list = files.list.measured.clone().summary();
    files.state.writer.finish().await?;
    files.list.writer.finish().await?;
    Ok(summary)
}

/// The new backup would count as the older one, and be pruned first.
fn refuse_rollback(earlier: &[Summary], new: &Summary) -> Result<(), CommandError> {
    let is_ahead =
        |old: &&Summary| old.cluster_id == new.cluster_id && old.log_index > new.log_index;
    earlier.iter().find(is_ahead).map_or(Ok(()), |old| {
        Err(CommandError::Refused(format!(
            "backup {} in this store has a higher log index than this cluster, which means that \
             the cluster was rolled back or copied; use another backup store",
            old.id
        )))
    })
}

fn cut_off() -> CommandError {
    CommandError::Unavailable("the snapshot stream ended early; retry the backup".to_owned())
}

/// A file that is measured while it is written.
struct File {
    writer: Writer,
    measured: Measured,
}

impl File {
    fn begin(place: &Place, path: &str) -> File {
        File {
            writer: place.writer(path, 0),
            measured: Measured::default(),
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        self.measured.add(bytes);
        self.writer.write(bytes).await
    }
}

struct Files {
    state: File,
    list: File,
}

impl Files {
    async fn receive(
        &mut self,
        replies: &mut tonic::Streaming<ReadStateReply>,
        summary: &mut Summary,
    ) -> Result<(), CommandError> {
        let mut received_bytes = 0;
        loop {
            match replies.message().await?.and_then(|reply| reply.part) {
                Some(Part::Data(bytes)) => {
                    received_bytes += bytes.len() as u64;
                    self.state.write(&bytes).await?;
                }
                Some(Part::Blobs(list)) => {
                    for blob in list.blobs {
                        let entry = Entry {
                            digest: oci::Digest::from_key(&blob.digest).ok_or_else(cut_off)?,
                            size_bytes: blob.size_bytes,
                        };
                        summary.blobs += 1;
                        summary.blob_bytes += entry.size_bytes;
                        self.list.write(entry.line().as_bytes()).await?;
                    }
                }
                Some(Part::End(end)) if end.size_bytes == received_bytes => return Ok(()),
                _ => return Err(cut_off()),
            }
        }
    }
}
