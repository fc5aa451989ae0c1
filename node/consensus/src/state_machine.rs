//! The apply loop: several entries into one overlay, one commit, then the answers.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{Stream, TryStreamExt};
use metadata::apply::apply_outcome;
use metadata::changes::{Changes, Overlay};
use metadata::codec;
use metadata::command::Command;
use metadata::history::{self, Checksum};
use metadata::ids::LogIndex;
use metadata::query;
use metadata::response::Outcome;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use runtime::Age as _;
use storage::failpoints::hit;
use storage::state::{Applied, StateStore};
use tokio::sync::watch;

use crate::divergence::History;
use crate::facts;
use crate::feature_level::check_known;
use crate::log_store::{LogAdapter, blocking};
use crate::network::convert;
use crate::options::RaftOptions;
use crate::recent_tags::RecentTags;
use crate::snapshot::outgoing::Outgoing;
use crate::snapshot::{self, Snapshot, SnapshotBuilder, SnapshotData};
use crate::stall::Applying;
use crate::types::{
    Answer, LogEntry, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig,
};

/// Entries that share one commit at most. Bounds what is lost to readers' latency when a node catches up.
const BATCH_ENTRIES: usize = 512;
/// Bytes of entries that share one commit at most.
const BATCH_BYTES: usize = 4 << 20;
/// Applying or committing for longer is logged: every read on this node waits meanwhile.
const SLOW: Duration = Duration::from_secs(1);

/// The replicated state of this node, as openraft wants it.
pub(crate) struct StateMachine {
    state: Arc<dyn StateStore>,
    log: LogAdapter,
    /// Where received snapshots wait until they are installed.
    snapshot_directory: PathBuf,
    outgoing: Arc<Outgoing>,
    /// The newest feature level that this program knows.
    known_level: u32,
    /// The last applied membership: every commit writes it next to the log id it belongs to.
    membership: StoredMembership,
    /// Tells waiters what is readable now.
    applied: watch::Sender<LogIndex>,
    recent_tags: RecentTags,
    pub(crate) history: History,
    pub(crate) applying: Applying,
}

type Batch = Vec<(LogEntry, Option<ApplyResponder<TypeConfig>>)>;

impl StateMachine {
    pub(crate) fn new(
        state: Arc<dyn StateStore>,
        log: LogAdapter,
        outgoing: Arc<Outgoing>,
        options: &RaftOptions,
    ) -> io::Result<StateMachine> {
        let applied = state.applied().map_err(io::Error::other)?;
        let membership = convert::decode_membership(applied.membership)?;
        let (sender, _) = watch::channel(applied.index);
        let history = History::default();
        let checksum = facts::checksum(&*state).map_err(io::Error::other)?;
        history.reset(convert::decode_log_id(&applied.log_id)?, checksum);
        Ok(StateMachine {
            history,
            applying: Applying::default(),
            state,
            log,
            snapshot_directory: options.snapshot_directory.clone(),
            outgoing,
            known_level: options.profile.feature_level,
            membership,
            applied: sender,
            recent_tags: RecentTags::behind(applied.index),
        })
    }

    /// Follows the last applied index.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<LogIndex> {
        self.applied.subscribe()
    }

    /// The tags that the last entries set.
    pub(crate) fn recent_tags(&self) -> RecentTags {
        self.recent_tags.clone()
    }

    async fn apply_batch(&mut self, batch: Batch) -> io::Result<()> {
        let Some((last, _)) = batch.last() else {
            return Ok(());
        };
        let (last, index) = (last.log_id, LogIndex(last.log_id.index));
        let state = self.state.clone();
        let membership = self.membership.clone();
        let recent_tags = self.recent_tags.clone();
        let (known_level, applying) = (self.known_level, self.applying.clone());
        let work = move || {
            apply_and_commit(
                &*state,
                known_level,
                membership,
                &recent_tags,
                batch,
                &applying,
            )
        };
        let (membership, answers, checksums) = runtime::blocking(work).await??;
        self.applying.end();
        self.membership = membership;
        self.history.extend(last, checksums);
        // Readers first: whoever is answered below may read at once and must find its own write.
        self.applied.send_replace(index);
        hit("apply_before_answer")?;
        for (responder, answer) in answers {
            responder.send(answer);
        }
        Ok(())
    }
}

type Answers = Vec<(ApplyResponder<TypeConfig>, Answer)>;

/// Any error here is fatal: a node that skipped an entry would hold another state than its peers.
fn apply_and_commit(
    state: &dyn StateStore,
    known_level: u32,
    mut membership: StoredMembership,
    recent_tags: &RecentTags,
    batch: Batch,
    applying: &Applying,
) -> io::Result<(StoredMembership, Answers, Vec<Checksum>)> {
    let Some(last) = batch.last().map(|(entry, _)| entry.log_id) else {
        return Ok((membership, Vec::new(), Vec::new()));
    };
    let mut commands = Vec::new();
    let mut responders = Vec::with_capacity(batch.len());
    for (entry, responder) in batch {
        let is_command = match entry.payload {
            EntryPayload::Blank => false,
            EntryPayload::Membership(changed) => {
                hit_half_of_change(membership.membership(), &changed)?;
                membership = StoredMembership::new(Some(entry.log_id), changed);
                false
            }
            EntryPayload::Normal(bytes) => {
                commands.push((LogIndex(entry.log_id.index), bytes.0));
                true
            }
        };
        responders.push((responder, is_command));
    }
    let _spans = crate::observe::apply_spans(&commands);
    let (changes, outcomes, checksums) = apply_commands(state, known_level, commands, applying)?;
    let applied = Applied {
        index: LogIndex(last.index),
        log_id: convert::encode_log_id(&last),
        membership: convert::encode_membership(&membership),
    };
    recent_tags.note(&changes, applied.index);
    let (started, keys) = (runtime::now(), changes.len());
    state.commit(changes, applied).map_err(io::Error::other)?;
    if started.age() >= SLOW {
        let elapsed_ms = elapsed_ms(started);
        tracing::warn!(
            log_index = last.index,
            keys,
            elapsed_ms,
            "slow commit to the state"
        );
    }

    let mut outcomes = outcomes.into_iter();
    let mut answers = Vec::new();
    for (responder, is_command) in responders {
        let outcome = if is_command { outcomes.next() } else { None };
        if let Some(responder) = responder {
            answers.push((responder, Answer(outcome)));
        }
    }
    Ok((membership, answers, checksums))
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.age().as_millis()).unwrap_or(u64::MAX)
}

/// A change of voters takes two entries: one that needs majorities of the old and of the new voters, and one that ends it.
fn hit_half_of_change(before: &Membership, changed: &Membership) -> io::Result<()> {
    let is_joint = |membership: &Membership| membership.get_joint_config().len() > 1;
    match (is_joint(before), is_joint(changed)) {
        (_, true) => hit("member_joint_committed"),
        (true, false) => hit("member_final_committed"),
        (false, false) => Ok(()),
    }
}

pub(crate) fn apply_commands(
    state: &dyn StateStore,
    known_level: u32,
    commands: Vec<(LogIndex, bytes::Bytes)>,
    applying: &Applying,
) -> io::Result<(Changes, Vec<Outcome>, Vec<Checksum>)> {
    if commands.is_empty() {
        return Ok(Default::default());
    }
    let mut result = Ok(Default::default());
    state
        .read(&mut |view| {
            let mut overlay = Overlay::new(view);
            let mut outcomes = Vec::with_capacity(commands.len());
            let mut checksums = Vec::new();
            for (index, bytes) in &commands {
                match apply_command(&mut overlay, known_level, *index, bytes, applying) {
                    Ok(outcome) => outcomes.push(outcome),
                    Err(error) => {
                        tracing::error!(log_index = index.0, %error, "failed to apply a log entry");
                        result = Err(error);
                        return Ok(());
                    }
                }
                checksums.extend(history::extend(&mut overlay, *index, bytes)?);
            }
            result = Ok((overlay.into_changes(), outcomes, checksums));
            Ok(())
        })
        .map_err(io::Error::other)?;
    result
}

fn apply_command(
    overlay: &mut Overlay<'_>,
    known_level: u32,
    index: LogIndex,
    bytes: &bytes::Bytes,
    applying: &Applying,
) -> io::Result<Outcome> {
    let entry = codec::decode_entry(bytes.clone()).map_err(io::Error::other)?;
    let started = runtime::now();
    applying.note(index, entry.command.name());
    hit("apply_before_command")?;
    let outcome = apply_outcome(overlay, index, &entry).map_err(io::Error::other)?;
    if started.age() >= SLOW {
        let (command, elapsed_ms) = (entry.command.name(), elapsed_ms(started));
        tracing::warn!(
            log_index = index.0,
            command,
            principal = entry.subject,
            elapsed_ms,
            "slow log entry"
        );
    }
    if matches!(entry.command, Command::RaiseFeatureLevel(_))
        && let Some(cluster) = query::cluster(&*overlay).map_err(io::Error::other)?
    {
        check_known(known_level, cluster.feature_level).map_err(io::Error::other)?;
    }
    Ok(outcome)
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = snapshot::meta_of(&self.state.applied().map_err(io::Error::other)?)?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batch = Batch::new();
        let mut batch_bytes = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            let entry = self.log.complete(entry)?;
            if let EntryPayload::Normal(command) = &entry.payload {
                batch_bytes += command.0.len();
            }
            batch.push((entry, responder));
            if batch.len() >= BATCH_ENTRIES || batch_bytes >= BATCH_BYTES {
                self.apply_batch(std::mem::take(&mut batch)).await?;
                batch_bytes = 0;
            }
        }
        self.apply_batch(batch).await
    }

    /// Once a snapshot is built the log is purged behind it: not while somebody needs that log.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let applied = *self.applied.borrow();
        if !force && self.outgoing.needs_log(applied) {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder::new(self.state.clone(), self.outgoing.clone())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let (state, directory) = (self.state.clone(), self.snapshot_directory.clone());
        let outgoing = self.outgoing.clone();
        // Readable before it is told: nobody may take the tags of before for all there are.
        if let Some(last) = &meta.last_log_id {
            self.recent_tags.forget(LogIndex(last.index));
        }
        let applied = blocking(move || {
            outgoing.give_up()?;
            let applied = snapshot.install(&*state, &directory)?;
            // Somebody may have got a copy of the old one meanwhile.
            outgoing.give_up()?;
            Ok(applied)
        });
        let applied = applied.await?;
        if let Some(cluster) = facts::cluster(&*self.state).map_err(io::Error::other)? {
            check_known(self.known_level, cluster.feature_level).map_err(io::Error::other)?;
        }
        let installed = snapshot::meta_of(&applied)?;
        if installed.last_log_id < meta.last_log_id {
            return Err(io::Error::other(
                "the installed snapshot is older than its header declares",
            ));
        }
        self.membership = installed.last_membership;
        let checksum = facts::checksum(&*self.state).map_err(io::Error::other)?;
        self.history.reset(installed.last_log_id, checksum);
        self.recent_tags.forget(applied.index);
        self.applied.send_replace(applied.index);
        tracing::info!(log_index = applied.index.0, "installed a snapshot");
        Ok(())
    }

    /// `None` before anything was applied.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let outgoing = self.outgoing.clone();
        let meta = snapshot::meta_of(&blocking(move || outgoing.offered()).await?)?;
        Ok(meta.last_log_id.is_some().then(|| Snapshot {
            meta,
            snapshot: SnapshotData::Live(self.state.clone()),
        }))
    }
}
