//! The task behind a fetch: one transfer of one blob, whoever reads it.

mod sources;

use std::sync::Arc;
use std::time::Duration;

use metadata::command::Placement;
use metadata::ids::{NodeId, TicketId};
use metadata::log::LogError;
use metadata::mutant::Mutant;
use metadata::view::ViewError;
use oci::Digest;
use runtime::Backoff;
use storage::blob::{CHUNK_BYTES, StagedBlob};
use storage::error::BlobError;
use storage::failpoints::blob_hit;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Failure, State};
use crate::{Replication, state};

/// Bytes that readers do not get before the digest of the whole is verified.
const HELD_BACK_BYTES: u64 = CHUNK_BYTES as u64;

/// Delays between rounds over all holders.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const LONGEST_DELAY: Duration = Duration::from_secs(2);
const RESUME_TIMEOUT: Duration = Duration::from_secs(45);

/// How often a transfer that nobody reads, but whose copy is wanted, looks whether it still is.
const LOOK_AROUND: Duration = Duration::from_secs(5);

/// For whom a transfer was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// For a client that reads it.
    Read,
    /// For a copy that is missing. It keeps to a pace while nobody else reads it.
    Repair,
    /// For a copy that will replace another node's. Paced like a repair, and by a rate of its own.
    Rebalance,
    /// For a copy that a manifest waits for.
    Demand,
}

/// Why the bytes of a transfer stay on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keep {
    /// They are a copy that is missing.
    Counted,
    /// Its cache wants them.
    Cached,
}

pub(super) struct Transfer {
    replication: Arc<Replication>,
    digest: Digest,
    size_bytes: u64,
    holders: Vec<NodeId>,
    state: Arc<watch::Sender<State>>,
    purpose: Purpose,
    /// Nodes that answered; the bytes are theirs.
    sources: Vec<NodeId>,
    failed_neighbours: Vec<NodeId>,
    /// A holder was unreachable in this round.
    is_cut_off: bool,
    connected: bool,
    received_bytes: u64,
}

impl Transfer {
    pub(super) fn new(
        replication: Arc<Replication>,
        digest: Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
        state: Arc<watch::Sender<State>>,
        purpose: Purpose,
    ) -> Transfer {
        Transfer {
            replication,
            digest,
            size_bytes,
            holders,
            state,
            purpose,
            sources: Vec::new(),
            failed_neighbours: Vec::new(),
            is_cut_off: false,
            connected: false,
            received_bytes: 0,
        }
    }

    pub(super) async fn run(mut self) {
        let replication = self.replication.clone();
        let staged = tokio::select! {
            biased;
            () = replication.disk_stalls() => Err(Failure::NoSpace),
            staged = self.stage() => staged,
        };
        let mut staged = match staged {
            Ok(staged) => staged,
            Err(failure) => return self.fail(failure),
        };
        match self.receive(&mut staged).await {
            Ok(()) if matches!(self.purpose, Purpose::Rebalance | Purpose::Demand) => {
                self.keep(staged, Keep::Counted).await
            }
            Ok(()) => match keep_of(&self.replication, &self.digest) {
                Some(keep) => self.keep(staged, keep).await,
                None => self.serve_unkept(staged).await,
            },
            Err(failure) => self.abandon(staged, failure).await,
        }
    }

    async fn abandon(&self, staged: StagedBlob, failure: Failure) {
        let is_cut_off =
            failure == Failure::NoSource || (failure == Failure::NoSpace && !self.connected);
        let is_resumable =
            is_cut_off && !self.is_complete() && keep_of(&self.replication, &self.digest).is_some();
        // Before the failure shows, so that a retry finds the bytes.
        let surplus = if is_resumable {
            self.replication.fetches.partials.keep(self.digest, staged)
        } else {
            Some(staged)
        };
        self.fail(failure);
        if let Some(staged) = surplus {
            self.discard(staged).await;
        }
        if failure == Failure::NoSpace && self.connected {
            self.replication.discard_partials(Duration::ZERO).await;
        }
    }

    async fn stage(&mut self) -> Result<StagedBlob, Failure> {
        match state::may_store(self.replication.log.as_ref(), &self.digest) {
            Ok(true) => {}
            Ok(false) if Mutant::RepairIgnoresRule.is_on() => {}
            Ok(false) => return Err(Failure::NoSpace),
            Err(error) => {
                tracing::error!(digest = %self.digest, %error, "failed to read the placement rules of a blob");
                return Err(Failure::Local);
            }
        }
        let partial = self.replication.fetches.partials.take(&self.digest);
        self.received_bytes = partial.as_ref().map_or(0, StagedBlob::len_bytes);
        self.replication
            .cache
            .make_room_on_disk(self.size_bytes - self.received_bytes)
            .await;
        if let Some(staged) = partial {
            self.state
                .send_modify(|state| state.staged = Some(staged.reader()));
            self.release(self.received_bytes.saturating_sub(HELD_BACK_BYTES));
            return Ok(staged);
        }
        let name = self.replication.fetches.staged_name();
        let mut staged = self
            .replication
            .blobs
            .stage_new(&name)
            .await
            .map_err(|error| self.local_failure(&error))?;
        staged.set_algorithm(self.digest.algorithm());
        self.state
            .send_modify(|state| state.staged = Some(staged.reader()));
        Ok(staged)
    }

    /// Receives and verifies the whole blob, unless nobody needs it any more.
    async fn receive(&mut self, staged: &mut StagedBlob) -> Result<(), Failure> {
        let stop = self.replication.shutdown.token();
        let unread = unread(self.replication.clone(), self.digest, self.state.clone());
        let replication = self.replication.clone();
        tokio::select! {
            result = self.receive_all(staged) => result,
            // Each reader then streams the blob directly from a holder, as it does when the disk is full.
            () = replication.disk_stalls() => Err(Failure::NoSpace),
            () = unread => Err(Failure::Unread),
            () = stop.cancelled() => Err(Failure::ShuttingDown),
        }
    }

    async fn receive_all(&mut self, staged: &mut StagedBlob) -> Result<(), Failure> {
        let options = self.replication.options.clone();
        let turn = self.replication.fetches.turns.clone().acquire_owned();
        // Clients do not wait for the copies of others: each has a stream of its own.
        let client_waits = async {
            sleep(options.fetch_stall_timeout).await;
            sources::until(|| !self.is_background()).await;
        };
        let _turn = tokio::select! {
            Ok(turn) = turn => turn,
            () = client_waits => return Err(Failure::NoSpace),
        };
        let mut backoff = Backoff::new(FIRST_DELAY, LONGEST_DELAY);
        let mut rounds = 0;
        // An error in mid-response fails the pull of most clients, so a transfer that has begun waits out a short outage.
        let mut resumes_until = Instant::now();
        loop {
            let before = self.received_bytes;
            self.receive_round(staged).await?;
            if self.received_bytes > before {
                rounds = 0;
                backoff.reset();
                resumes_until = Instant::now() + RESUME_TIMEOUT;
            } else {
                rounds += 1;
            }
            if self.is_complete() {
                break;
            }
            let may_return = std::mem::take(&mut self.is_cut_off) && Instant::now() < resumes_until;
            if rounds >= options.fetch_rounds && !may_return {
                return Err(Failure::NoSource);
            }
            sleep(backoff.next_delay()).await;
        }
        self.verify(staged).await
    }

    async fn verify(&mut self, staged: &mut StagedBlob) -> Result<(), Failure> {
        let actual = staged
            .digest(self.digest.algorithm())
            .await
            .map_err(|error| self.local_failure(&error))?;
        if actual == self.digest {
            self.release(self.size_bytes);
            return Ok(());
        }
        // Which of several sources was wrong cannot be told, and one of them may be a good one. All are asked last.
        for &node in &self.sources {
            self.replication.suspect(node, self.digest);
        }
        tracing::error!(digest = %self.digest, %actual, sources = ?self.sources, "fetched bytes are damaged");
        Err(Failure::NoSource)
    }

    /// Commits the copy, and has it counted if it is missing. Readers may have all of it meanwhile.
    async fn keep(self, staged: StagedBlob, keep: Keep) {
        let replication = self.replication.clone();
        let (ticket, room) = match keep {
            Keep::Counted => (replication.repair_ticket().await, None),
            Keep::Cached => {
                let room = replication.cache.make_room(self.size_bytes).await;
                (room.is_some().then_some(TicketId::NEVER_OPEN), room)
            }
        };
        let Some(ticket) = ticket else {
            return self.serve_unkept(staged).await;
        };
        let committed = match blob_hit("fetch_before_commit") {
            Ok(()) => {
                (replication.blobs)
                    .commit(staged, &self.digest, ticket)
                    .await
            }
            Err(error) => Err((error, Some(staged))),
        };
        match committed {
            Ok(_) => {
                let is_kept = match room {
                    Some(room) => {
                        room.fill(&self.digest, self.size_bytes);
                        true
                    }
                    None => self.place(ticket).await,
                };
                replication.fetches.forget(&self.digest, &self.state);
                self.settle(is_kept);
            }
            Err((error, staged)) => {
                drop(room);
                tracing::warn!(digest = %self.digest, %error, "failed to store a fetched blob");
                self.note_local(&error);
                replication.close_ticket(ticket).await;
                match staged {
                    Some(staged) => self.serve_unkept(staged).await,
                    None => {
                        replication.fetches.forget(&self.digest, &self.state);
                        self.settle(false);
                    }
                }
            }
        }
    }

    /// Whether the copy counts now.
    async fn place(&self, ticket: TicketId) -> bool {
        let replication = &self.replication;
        let node = replication.log.node_id();
        let placement = Placement {
            ticket,
            node,
            digest: self.digest,
        };
        let counted = match blob_hit("fetch_before_place") {
            Ok(()) => replication.add_placement(placement).await,
            Err(error) => Err(LogError::Fatal(error.to_string())),
        };
        match counted {
            Ok(Ok(())) => return true,
            Ok(Err(rejection)) => {
                tracing::info!(digest = %self.digest, %rejection, "failed to record a fetched copy");
            }
            Err(error) => {
                tracing::info!(digest = %self.digest, %error, "failed to record a fetched copy");
            }
        }
        // Counted or not is decided by the order in the log; the unlink rule looks at nothing else.
        replication.close_ticket(ticket).await;
        let log = replication.log.as_ref();
        if let Err(error) = replication
            .blobs
            .unlink_if_unneeded(&self.digest, log)
            .await
        {
            tracing::warn!(digest = %self.digest, %error, "failed to remove an unrecorded copy of a blob; will retry");
        }
        false
    }

    /// Serves readers that come while there are some, then throws the bytes away.
    async fn serve_unkept(self, staged: StagedBlob) {
        self.settle(false);
        let replication = &self.replication;
        let stop = replication.shutdown.token();
        let until_unread = async {
            loop {
                self.state.closed().await;
                sleep(replication.options.unkept_ttl).await;
                if replication.fetches.forget_unread(&self.digest, &self.state) {
                    break;
                }
            }
        };
        tokio::select! {
            () = until_unread => {}
            () = stop.cancelled() => replication.fetches.forget(&self.digest, &self.state),
        }
        self.discard(staged).await;
    }

    async fn discard(&self, staged: StagedBlob) {
        if let Err(error) = self.replication.blobs.discard(staged).await {
            tracing::warn!(digest = %self.digest, %error, "failed to discard fetched data");
        }
    }

    /// Forgotten first: whoever sees the failure and comes back starts anew.
    fn fail(&self, failure: Failure) {
        self.replication.fetches.forget(&self.digest, &self.state);
        self.state
            .send_modify(|state| state.failure = Some(failure));
    }

    fn local_failure(&self, error: &BlobError) -> Failure {
        tracing::warn!(digest = %self.digest, %error, "failed to write fetched data");
        self.note_local(error);
        match error {
            BlobError::NoSpace => Failure::NoSpace,
            error if error.is_failing_disk() => Failure::NoSpace,
            _ => Failure::Local,
        }
    }

    fn note_local(&self, error: &BlobError) {
        if !matches!(error, BlobError::NoSpace) {
            self.state
                .send_modify(|state| state.local_error = Some(error.to_string()));
        }
    }

    fn settle(&self, is_kept: bool) {
        self.state
            .send_modify(|state| state.is_kept = Some(is_kept));
    }

    fn release(&self, released_bytes: u64) {
        self.state
            .send_modify(|state| state.released_bytes = released_bytes);
    }

    /// An empty blob is complete once a holder has said so.
    fn is_complete(&self) -> bool {
        self.connected && self.received_bytes == self.size_bytes
    }
}

/// Why this node wants a blob for itself; `None` when it does not.
pub(super) fn keep_of(replication: &Replication, digest: &Digest) -> Option<Keep> {
    let keep = || -> Result<_, ViewError> {
        Ok(
            match state::misses_copy(replication.log.as_ref(), digest)? {
                true => Some(Keep::Counted),
                false => (replication.cache.wants(digest)?).then_some(Keep::Cached),
            },
        )
    };
    keep().unwrap_or_else(|error| {
        tracing::error!(%digest, %error, "failed to read the holders of a blob");
        None
    })
}

/// Completes when nobody reads a transfer whose copy is not wanted either; it is forgotten by then.
async fn unread(replication: Arc<Replication>, digest: Digest, state: Arc<watch::Sender<State>>) {
    loop {
        state.closed().await;
        if keep_of(&replication, &digest).is_none()
            && replication.fetches.forget_unread(&digest, &state)
        {
            return;
        }
        sleep(LOOK_AROUND).await;
    }
}
