//! `clusterctl backup restore`.

use futures::{StreamExt as _, TryStreamExt as _};
use input::{counted, plural};
use proto::admin::{DeferBlobsRequest, FillStatus, PrepareRestoreRequest, RestoreStateReply};
use serde_json::json;

use super::RestoreArguments;
use super::claim::{self, Claim};
use super::layout::{Entry, Summary};
use super::place::Place;
use super::preflight::Target;
use super::send::{self, Sender, Sent};
use super::source::{self, Entries};
use super::verify::{self, Findings};
use crate::batches;
use crate::client::{self, CommandError, Endpoints};
use crate::commands::placement;
use crate::holders::Holders;
use crate::output::{self, Format};
use crate::progress::Progress;

/// Blobs that the node is asked about at once.
const BATCH: usize = 500;

/// Makes a new cluster of a backup and says what is in it.
pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    mut arguments: RestoreArguments,
) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    let target = target(endpoints, &arguments).await?;
    if arguments.id.eq_ignore_ascii_case("latest")
        && let Some(id) = begun(endpoints, &place).await?
    {
        eprintln!("clusterctl: resuming the restore of backup {id}");
        arguments.id = id;
    }
    let (backup, problems) = target.choose(&place, &arguments.id).await?;
    if arguments.id != backup.id {
        eprintln!("clusterctl: the latest backup is {}", backup.id);
    }
    arguments.id = backup.id;
    let id = &arguments.id;
    // The place may be one that this operator can only read.
    let claim = Claim::begin(&place, id).await;
    if let Err(error) = &claim {
        eprintln!(
            "clusterctl: {error}; this backup is not protected from deletion during the restore"
        );
    }
    let done = restore(endpoints, format, &arguments, &place, (target, problems)).await;
    if let Ok(claim) = claim {
        claim.end().await;
    }
    done
}

/// Returns the backup from which the node was restored already. The store may have got a newer one since then.
async fn begun(endpoints: &Endpoints, place: &Place) -> Result<Option<String>, CommandError> {
    let mut client = client::backup(endpoints).await?;
    for backup_id in super::layout::backup_ids(place).await?.into_iter().rev() {
        let request = client::request(PrepareRestoreRequest {
            backup_id: backup_id.clone(),
        });
        // A node that has a state refuses every other backup, and an empty node accepts any.
        if let Ok(reply) = client.prepare_restore(request).await {
            return Ok((!reply.get_ref().cluster_id.is_empty()).then_some(backup_id));
        }
    }
    Ok(None)
}

/// Asks the node where it is and which secret it has.
async fn target(
    endpoints: &Endpoints,
    arguments: &RestoreArguments,
) -> Result<Target, CommandError> {
    let secret = arguments.old_secret.load()?;
    // With an empty backup ID, the call only returns information about the node.
    let request = client::request(PrepareRestoreRequest::default());
    let mut client = client::backup(endpoints).await?;
    let node = client.prepare_restore(request).await?.into_inner();
    let given = secret.iter().flat_map(trust::ClusterSecret::key_ids);
    Ok(Target {
        key_ids: given.chain(node.key_ids).collect(),
        is_secret_given: secret.is_some(),
        earlier: arguments.old_secret.earlier(),
        accepts_loss: secret.is_none(),
        region: node.region.filter(|_| !arguments.drop_placement_rules),
        allows_missing: arguments.allow_missing,
        is_init: false,
    })
}

async fn restore(
    endpoints: &Endpoints,
    format: Format,
    arguments: &RestoreArguments,
    place: &Place,
    (target, mut problems): (Target, Vec<String>),
) -> Result<(), CommandError> {
    let old_secret = arguments.old_secret.read()?;
    // Read again: it may have been deleted just before.
    let summary = verify::complete(place, &arguments.id).await?;
    let mut client = client::backup(endpoints).await?;
    let request = client::request(PrepareRestoreRequest {
        backup_id: summary.id.clone(),
    });
    let prepared = client.prepare_restore(request).await?.into_inner();
    let is_resumed = !prepared.cluster_id.is_empty();
    // `init` has made these checks, and discards its node if a blob turns out to be corrupt.
    let is_checked = arguments.old_secret.is_for_init();
    if !is_checked && !is_resumed {
        problems.extend(target.blob_problems(place, &summary).await?);
    }
    if let Some(last) = problems.pop() {
        problems
            .iter()
            .for_each(|problem| eprintln!("clusterctl: {problem}"));
        return Err(CommandError::Refused(last));
    }
    let restore = Restore {
        sender: Sender {
            client: client.clone(),
            place: place.clone(),
        },
        holders: Holders::new(endpoints, client),
        summary,
        parallel: arguments.parallel,
    };
    // Blobs that do not fit on this node are read later, by `backup fill`, which verifies them then.
    let may_fit = prepared
        .room_bytes
        .is_none_or(|room_bytes| restore.summary.blob_bytes <= room_bytes);
    if !is_checked && may_fit {
        restore.check(&restore.verify(is_resumed).await?, arguments.allow_missing)?;
    }
    let mut state = RestoreStateReply {
        cluster_id: prepared.cluster_id,
        ..RestoreStateReply::default()
    };
    if !is_resumed {
        state = restore.state(target.region.is_some()).await?;
    }
    let rules_restored = placement::await_recount(endpoints).await?;
    let done = Done {
        rules_restored,
        ..restore.blobs_if_they_fit(&state.cluster_id).await?
    };
    report(format, &restore.summary, &state, &done);
    if format == Format::Table {
        print_next_steps(endpoints, &arguments.from, &done);
    }
    crate::old_secret::adopt(endpoints, old_secret).await?;
    crate::commands::bucket::require_unfenced(endpoints).await?;
    match done.missing.is_empty() || arguments.allow_missing {
        true => Ok(()),
        false => Err(CommandError::Refused(format!(
            "{} missing",
            plural(done.missing.len(), "blob is", "blobs are")
        ))),
    }
}

fn print_next_steps(endpoints: &Endpoints, store: &str, done: &Done) {
    crate::commands::member::print_how_to_add(endpoints);
    if done.unfilled.unfilled_blobs > 0 {
        let fill = format!("backup fill --from {}", input::shell_word(store));
        println!("then copy the blobs: {}", endpoints.command(&fill));
    }
}

/// What came of it.
#[derive(Debug, Default)]
struct Done {
    restored: u64,
    bytes: u64,
    /// Those that the node has already, or that the restored cluster has deleted since.
    present: u64,
    /// Blobs of the cluster that are nowhere, with the reason.
    missing: Vec<String>,
    /// The placement rules that the new cluster has.
    rules_restored: usize,
    /// The blobs that did not fit on the node, and are left to `backup fill`.
    unfilled: FillStatus,
}

struct Restore {
    sender: Sender,
    holders: Holders,
    summary: Summary,
    parallel: usize,
}

impl Restore {
    /// Reads what will be sent. A node that has the state already lacks only some of the blobs.
    async fn verify(&self, is_resumed: bool) -> Result<Findings, CommandError> {
        let id = &self.summary.id;
        let problems = if is_resumed {
            verify::file_problems(&self.sender.place, &self.summary).await?
        } else {
            Vec::new()
        };
        if !problems.is_empty() {
            return Err(CommandError::Refused(format!(
                "backup {id} is damaged: {}",
                problems.join("; ")
            )));
        }
        let mut findings = Findings::default();
        let progress = Progress::new("verified", self.summary.blobs);
        let mut entries = Entries::open(&self.sender.place, id).await?;
        while let Some(batch) = self.next_batch(&mut entries).await? {
            let wanted = match is_resumed {
                true => self.lacking(batch).await?,
                false => batch,
            };
            let checks = futures::stream::iter(&wanted).map(|entry| {
                let progress = &progress;
                async move {
                    let problem = source::blob_problem(&self.sender.place, entry, progress).await;
                    progress.add_blob();
                    problem
                }
            });
            let mut checks = checks.buffer_unordered(self.parallel);
            while let Some(problem) = checks.next().await {
                if let Some(problem) = problem? {
                    findings.add(problem);
                }
            }
        }
        Ok(findings)
    }

    fn check(&self, damage: &Findings, allow_missing: bool) -> Result<(), CommandError> {
        match damage.problems.first() {
            Some(first) if !allow_missing => Err(CommandError::Refused(format!(
                "backup {} has {} damaged or missing blobs, and nothing was restored: {first}; list them with \
                 `backup verify`, or use --allow-missing to restore the rest",
                self.summary.id, damage.count
            ))),
            _ => Ok(()),
        }
    }

    /// The next blobs that should be there; `None` at the end.
    async fn next_batch(&self, entries: &mut Entries) -> Result<Option<Vec<Entry>>, CommandError> {
        let mut batch = entries.batch(BATCH).await?;
        if batch.is_empty() {
            return Ok(None);
        }
        let missing = &self.summary.missing;
        if !missing.is_empty() {
            batch.retain(|entry| !missing.contains(&entry.digest.to_string()));
        }
        Ok(Some(batch))
    }

    /// Those that no node holds.
    async fn lacking(&self, mut batch: Vec<Entry>) -> Result<Vec<Entry>, CommandError> {
        if batch.is_empty() {
            return Ok(batch);
        }
        let mut located = self
            .holders
            .locate(&Vec::from_iter(batch.iter().map(|entry| entry.digest)))
            .await?
            .into_iter();
        batch.retain(|_| {
            let blob = located.next().unwrap_or_default();
            blob.is_known && blob.addresses.is_empty()
        });
        Ok(batch)
    }

    async fn state(&self, has_rules: bool) -> Result<RestoreStateReply, CommandError> {
        let rules = self.summary.rules.rules.iter().filter(|_| has_rules);
        let rules = rules.cloned().map(Into::into).collect();
        let (requests, failure) = send::state(&self.sender.place, &self.summary.id, rules).await?;
        let reply = self.sender.client.clone().restore_state(requests).await;
        failure.check()?;
        Ok(reply?.into_inner())
    }

    /// Sends the blobs if they fit on the node. Otherwise it protects the backup from pruning until they are filled in.
    async fn blobs_if_they_fit(&self, cluster_id: &str) -> Result<Done, CommandError> {
        let (id, mut client) = (&self.summary.id, self.sender.client.clone());
        let request = client::request(DeferBlobsRequest {
            backup_id: id.clone(),
        });
        let unfilled = client.defer_blobs(request).await?.into_inner();
        if unfilled.unfilled_blobs == 0 {
            return self.blobs().await;
        }
        if let Err(error) = claim::mark_for_fill(&self.sender.place, id, cluster_id).await {
            eprintln!(
                "clusterctl: {error}; make sure that backup {id} is not deleted before `backup \
                 fill` has ended"
            );
        }
        Ok(Done {
            unfilled,
            ..Done::default()
        })
    }

    /// Sends the blobs that the node lacks.
    async fn blobs(&self) -> Result<Done, CommandError> {
        let progress = Progress::new("restored", self.summary.blobs);
        let mut entries = Entries::open(&self.sender.place, &self.summary.id).await?;
        let mut done = Done::default();
        let lost = self.summary.missing.iter();
        done.missing
            .extend(lost.map(|digest| format!("blob {digest} was lost before the backup")));
        while let Some(batch) = self.next_batch(&mut entries).await? {
            let all = batch.len() as u64;
            let wanted = self.lacking(batch).await?;
            done.present += all - wanted.len() as u64;
            let sending = futures::stream::iter(batches::of(wanted, |one| Some(one.size_bytes)))
                .map(|entries| self.sender.batch(entries, &progress))
                .buffer_unordered(self.parallel);
            for (sent, size_bytes) in sending.try_concat().await? {
                match sent {
                    Sent::Stored => {
                        done.restored += 1;
                        done.bytes += size_bytes;
                    }
                    Sent::NotWanted => done.present += 1,
                    Sent::Damaged(problem) | Sent::Skipped(problem) => done.missing.push(problem),
                }
            }
        }
        Ok(done)
    }
}

fn report(format: Format, summary: &Summary, state: &RestoreStateReply, done: &Done) {
    let cluster_id = &state.cluster_id;
    let rules_left_out = summary
        .rules
        .rules
        .len()
        .saturating_sub(done.rules_restored);
    match format {
        Format::Json => {
            let document = json!({
                "id": summary.id, "cluster_id": cluster_id, "log_index": summary.log_index,
                "restored_blobs": done.restored, "restored_bytes": done.bytes,
                "present_blobs": done.present, "missing": done.missing, "rules_left_out": rules_left_out,
                "rules_restored": done.rules_restored, "unfilled_blobs": done.unfilled.unfilled_blobs,
                "unfilled_bytes": done.unfilled.unfilled_bytes,
            });
            println!("{document:#}");
        }
        Format::Table => {
            for problem in &done.missing {
                println!("{problem}");
            }
            println!(
                "cluster {cluster_id} restored from backup {} at log index {}; {} restored, {}; {} already \
                 present, {} missing",
                summary.id,
                summary.log_index,
                counted(done.restored, "blob"),
                output::size(done.bytes),
                done.present,
                done.missing.len()
            );
            if done.unfilled.unfilled_blobs > 0 {
                println!(
                    "NOT COMPLETE: the backup's blobs ({}) do not fit on this node, so only the \
                     metadata was restored",
                    output::size(done.unfilled.unfilled_bytes)
                );
            }
            if rules_left_out > 0 {
                println!(
                    "{rules_left_out} placement rules were not restored; print them with `clusterctl backup rules` and set \
                     them before adding nodes"
                );
            } else if done.rules_restored > 0 {
                println!(
                    "{} restored",
                    counted(done.rules_restored, "placement rule")
                );
            }
            if state.is_retention_paused {
                println!("retention is paused until `clusterctl retention resume`");
            }
        }
    }
}
