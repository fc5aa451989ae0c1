//! How the state gets from the leader to a node that needs more than the log has.
//!
//! The leader asks first what the node has. A transfer that broke goes on where it ended: the leader reads its copy from the
//! beginning, but sends only the rest, behind the digest of what it leaves out. A node whose part has another digest
//! refuses and forgets that part, so that the next transfer brings everything.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{self, Stream};
use metadata::ids::LogIndex;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::SnapshotResponse;
use proto::raft as wire;
use proto::raft::snapshot_chunk::Part;
use runtime::Job;
use storage::error::StorageError;
use storage::failpoints::hit;
use tokio::sync::{MutexGuard, mpsc};
use tonic::{Status, Streaming};
use trust::Bearer;

use crate::log_store::blocking;
use crate::network::client::{self, Connection, Rpc};
use crate::network::convert;
use crate::network::server::{diverged, malformed, speaks_for_itself, stopped};
use crate::node::RaftNode;
use crate::snapshot::incoming::Incoming;
use crate::snapshot::outgoing::Outgoing;
use crate::snapshot::{self, Exported, Snapshot, SnapshotData};
use crate::types::{LogId, SnapshotMeta, TypeConfig, Vote};

/// How often a node looks whether a broken transfer is given up.
const REVIEW: Duration = Duration::from_secs(5);

impl Connection {
    /// No time limit on the whole: the state may be large. The keep-alive of the lane notices a dead peer.
    pub(super) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Rpc<SnapshotResponse<TypeConfig>> {
        // For a node that does not answer no copy is made.
        let progress = self.ask_progress().await?;
        let wanted = snapshot.meta.last_log_id;
        if progress.applied.map(convert::log_id_from_wire) >= wanted {
            // It was installed, and the answer was lost. The copy stays until there is one: without it the next try would offer a
            // newer state, and send all of that.
            let response = self.ask_vote(vote).await?;
            let outgoing = self.outgoing.clone();
            runtime::blocking(move || outgoing.arrived());
            return Ok(response);
        }
        let transfer = Box::pin(self.transfer(vote, wanted, progress));
        if self.is_to_edge() {
            return self.peers.snapshot_turns.run(transfer).await;
        }
        transfer.await
    }

    async fn transfer(
        &self,
        vote: Vote,
        wanted: Option<LogId>,
        progress: wire::SnapshotProgressResponse,
    ) -> Rpc<SnapshotResponse<TypeConfig>> {
        let (outgoing, index) = (self.outgoing.clone(), wanted.map_or(0, |last| last.index));
        let lent = blocking(move || outgoing.lend(LogIndex(index)))
            .await
            .map_err(unreadable)?;
        // The copy may be newer than what openraft asked for; the header says what it is.
        let meta = snapshot::meta_of(lent.copy.applied()).map_err(unreadable)?;
        if is_newer(&meta, &vote) {
            // Deposed meanwhile: a state of the next term cannot travel under the vote of this one.
            return Err(unreadable(std::io::Error::other("no longer the leader")));
        }
        let last = meta.last_log_id.as_ref().map(convert::log_id_to_wire);
        let skipped_bytes = match progress.partial == last {
            true => progress.size_bytes,
            false => 0,
        };
        let header = wire::SnapshotHeader {
            vote: Some(convert::vote_to_wire(&vote)),
            last,
            membership: Some(convert::stored_membership_to_wire(&meta.last_membership)),
            skipped_bytes,
            gaps: Some(
                self.outgoing
                    .gaps()
                    .map_err(|error| unreadable(std::io::Error::other(error)))?,
            ),
            ..Default::default()
        };
        tracing::info!(node_id = %self.target, log_index = index, skipped_bytes, "sending a snapshot");
        let exported = snapshot::export(lent.copy.clone(), skipped_bytes);
        let parts = parts(header, exported, self.outgoing.clone());
        let request = self.peers.request(self.target, parts);
        let sender = self
            .peers
            .snapshot_client(self.target, &self.route().address);
        let answer = sender
            .map_err(client::failed)?
            .install_snapshot(request)
            .await;
        let response = answer.map_err(client::failed)?.into_inner();
        // Removes files, and nobody waits for that.
        runtime::blocking(move || lent.finish());
        let vote = convert::vote_from_wire(response.vote).map_err(client::malformed)?;
        Ok(SnapshotResponse::new(vote))
    }

    /// Raft takes the answer to a snapshot for the node's word that it follows nobody later, and lets reads rely on that. So the
    /// node has to give it, and not this one.
    async fn ask_vote(&self, vote: Vote) -> Rpc<SnapshotResponse<TypeConfig>> {
        let question = self.peers.request(self.target, wire::StandingRequest {});
        let standing = self.client(self.lane)?.standing(question).await;
        let saved = standing.map_err(client::failed)?.into_inner().vote;
        let saved = convert::vote_from_wire(saved).map_err(client::malformed)?;
        let is_later = saved.leader_id > vote.leader_id;
        Ok(SnapshotResponse::new(if is_later { saved } else { vote }))
    }

    async fn ask_progress(&self) -> Rpc<wire::SnapshotProgressResponse> {
        let question = wire::SnapshotProgressRequest {};
        let request = self.peers.request(self.target, question);
        let progress = self.client(self.lane)?.snapshot_progress(request).await;
        Ok(progress.map_err(client::failed)?.into_inner())
    }
}

fn unreadable(error: std::io::Error) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&error))
}

/// Whether a state has entries of a later leader than the one who sends it.
fn is_newer(meta: &SnapshotMeta, vote: &Vote) -> bool {
    meta.last_log_id
        .is_some_and(|last| last.leader_id > vote.leader_id)
}

/// The header, the chunks and the end. A failed export has no end, so the receiver does not take what came for the whole.
fn parts(
    header: wire::SnapshotHeader,
    exported: mpsc::Receiver<Result<Exported, StorageError>>,
    outgoing: Arc<Outgoing>,
) -> impl Stream<Item = wire::SnapshotChunk> + Send + 'static {
    let size_bytes = header.skipped_bytes;
    let start = (exported, outgoing, header, size_bytes);
    stream::unfold(Some(start), |state| async move {
        let (mut exported, outgoing, mut header, size_bytes) = state?;
        let (part, size_bytes) = match exported.recv().await {
            Some(Ok(Exported::Skipped(digest))) => {
                header.skipped_digest = digest.to_key().into();
                (Part::Header(header.clone()), size_bytes)
            }
            Some(Ok(Exported::Data(data))) => {
                let size_bytes = size_bytes + data.len() as u64;
                (Part::Data(data), size_bytes)
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to read a snapshot for a peer");
                // The next try gets another copy.
                let _ = blocking(move || outgoing.give_up()).await;
                return None;
            }
            None => {
                let end = Part::End(wire::SnapshotEnd { size_bytes });
                return Some((wire::SnapshotChunk { part: Some(end) }, None));
            }
        };
        let next = Some((exported, outgoing, header, size_bytes));
        Some((wire::SnapshotChunk { part: Some(part) }, next))
    })
}

/// Why not all of a state came.
enum Broken {
    /// The leader or the way to it failed: what came is good.
    Transfer(Status),
    /// What came is of no use.
    Part(Status),
}

impl From<Status> for Broken {
    fn from(status: Status) -> Broken {
        Broken::Transfer(status)
    }
}

fn failed(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

impl RaftNode {
    /// The node's memory for striped transfers.
    pub fn stripe_budget(&self) -> striping::Budget {
        self.options.stripes.clone()
    }

    /// What a leader that wants to send the state should know.
    pub(super) fn snapshot_progress(&self) -> Result<wire::SnapshotProgressResponse, Status> {
        let incoming = self.receive_turn()?;
        let applied = self.state.applied().map_err(failed)?;
        let applied = snapshot::meta_of(&applied).map_err(failed)?.last_log_id;
        let partial = incoming.as_ref();
        Ok(wire::SnapshotProgressResponse {
            applied: applied.as_ref().map(convert::log_id_to_wire),
            partial: partial.map(|partial| convert::log_id_to_wire(&partial.last)),
            size_bytes: partial.map_or(0, |partial| partial.size_bytes),
        })
    }

    /// Removes what broken transfers left here, on either side, once nobody goes on with them.
    pub(crate) async fn review_transfers_until_closed(&self) {
        let closed = self.tasks.token();
        let mut job = Job::new(
            &self.tasks,
            "snapshot-cleanup",
            "remove unused snapshots",
            REVIEW,
        )
        .delayed()
        .steady();
        while closed.run_until_cancelled(job.wait()).await.is_some() {
            // A leader that was restarted goes on with its copy once it is elected again. Until then nobody leads.
            let leader = self.cluster.leader();
            let is_replaced = leader.is_some_and(|leader| leader.node != self.options.node);
            let outgoing = self.outgoing.clone();
            let review = move || outgoing.review(is_replaced);
            job.run(runtime::blocking(review)).await;
            if let Ok(mut partial) = self.receiving.try_lock() {
                let resume = self.options.snapshot_resume;
                partial.take_if(|partial| partial.is_given_up(resume));
            }
        }
    }

    /// One at a time: two would fill the disk with copies of the same state.
    fn receive_turn(&self) -> Result<MutexGuard<'_, Option<Incoming>>, Status> {
        let turn = self.receiving.try_lock();
        turn.map_err(|_| Status::unavailable("a snapshot is being received or installed"))
    }

    /// Receives a state and installs it.
    pub(super) async fn take_snapshot(
        &self,
        bearer: Option<Bearer>,
        parts: Streaming<wire::SnapshotChunk>,
    ) -> Result<wire::SnapshotResponse, Status> {
        let closed = self.tasks.token();
        let (vote, snapshot, _turn) = tokio::select! {
            received = self.receive_snapshot(bearer, parts) => received?,
            () = closed.cancelled() => return Err(Status::unavailable("this node is shutting down")),
        };
        let response = self.cluster.raft.install_full_snapshot(vote, snapshot);
        let response = response.await.map_err(stopped)?;
        self.received_bytes.store(0, Ordering::Relaxed);
        Ok(wire::SnapshotResponse {
            vote: Some(convert::vote_to_wire(&response.vote)),
        })
    }

    async fn receive_snapshot(
        &self,
        bearer: Option<Bearer>,
        mut parts: Streaming<wire::SnapshotChunk>,
    ) -> Result<(Vote, Snapshot, MutexGuard<'_, Option<Incoming>>), Status> {
        let first = parts.message().await?.and_then(|chunk| chunk.part);
        let Some(Part::Header(header)) = first else {
            let why = "snapshot header is missing";
            return Err(Status::invalid_argument(why));
        };
        let vote = convert::vote_from_wire(header.vote).map_err(malformed)?;
        speaks_for_itself(bearer, vote.leader_id.node_id)?;
        // Before it costs what came from the right leader.
        let saved = self.log.saved_vote().map_err(failed)?;
        if saved.is_some_and(|saved| saved.leader_id > vote.leader_id) {
            return Err(Status::failed_precondition(
                "snapshot is from a stale leader",
            ));
        }
        let last = header.last.map(convert::log_id_from_wire);
        let membership = convert::stored_membership_from_wire(header.membership.clone());
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: membership.map_err(malformed)?,
        };
        let Some(last) = last.filter(|_| !is_newer(&meta, &vote)) else {
            let why =
                "the snapshot is empty, or comes from a later term than the leader that sent it";
            return Err(Status::invalid_argument(why));
        };
        if !self
            .shares_snapshot(last, header.gaps.as_ref())
            .map_err(failed)?
        {
            return Err(diverged());
        }
        let mut turn = self.receive_turn()?;
        let mut incoming = self.go_on(turn.take(), last, &header)?;
        match self.receive_rest(&mut incoming, &mut parts).await {
            Ok(()) => {}
            Err(Broken::Part(status)) => return Err(status),
            Err(Broken::Transfer(status)) => {
                *turn = Some(incoming);
                return Err(status);
            }
        }
        let received = incoming.finish();
        hit("snapshot_received").map_err(failed)?;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotData::Received(received),
        };
        Ok((vote, snapshot, turn))
    }

    /// The part that the transfer goes on behind, or an empty one.
    fn go_on(
        &self,
        partial: Option<Incoming>,
        last: LogId,
        header: &wire::SnapshotHeader,
    ) -> Result<Incoming, Status> {
        let (skipped_bytes, digest) = (header.skipped_bytes, &header.skipped_digest);
        match partial {
            Some(partial) if partial.is_followed_by(last, skipped_bytes, digest) => Ok(partial),
            _ if skipped_bytes > 0 => Err(Status::aborted(
                "cannot resume the snapshot: the partial data does not match",
            )),
            other => {
                drop(other);
                let directory = &self.options.snapshot_directory;
                Incoming::begin(directory, last).map_err(failed)
            }
        }
    }

    async fn receive_rest(
        &self,
        incoming: &mut Incoming,
        parts: &mut Streaming<wire::SnapshotChunk>,
    ) -> Result<(), Broken> {
        loop {
            let size_bytes = incoming.size_bytes;
            self.received_bytes.store(size_bytes, Ordering::Relaxed);
            match parts.message().await?.and_then(|chunk| chunk.part) {
                Some(Part::Data(data)) => {
                    let added = incoming.add(&data).await;
                    added.map_err(|error| Broken::Part(failed(error)))?;
                }
                Some(Part::End(end)) if end.size_bytes == incoming.size_bytes => return Ok(()),
                None => return Err(Status::data_loss("snapshot is truncated").into()),
                Some(Part::End(_) | Part::Header(_)) => {
                    let why = "snapshot size differs from the size the leader declared";
                    return Err(Broken::Part(Status::data_loss(why)));
                }
            }
        }
    }
}
