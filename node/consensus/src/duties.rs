//! What a node owes the cluster besides serving: introduce itself, and, while it leads, name a new cluster, finish a membership
//! change or a removal that a leader before it began, keep the copy counts as configured, raise the feature level, let log time
//! pass, and give leadership away when its disk hangs. Where the others are: [`crate::addresses`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::command::{Command, InitializeCluster, RegisterNode, Tick};
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{LogError, MetadataLog};
use metadata::response::{Outcome, Rejection, Response};
use metadata::view::ViewError;
use runtime::Backoff;
use runtime::Job;

use crate::error::{MembershipError, log_hit};
use crate::facts;
use crate::incarnation;
use crate::node::RaftNode;
use crate::obstacle::DutyObstacle;

const CHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// How long one duty may try.
const DEADLINE: Duration = Duration::from_secs(10);
/// How often a settled node looks whether something changed that no signal tells.
const REVIEW: Duration = Duration::from_secs(5);

/// Why a duty is not done yet.
#[derive(Debug, thiserror::Error)]
enum Undone {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    View(#[from] ViewError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Duty(#[from] DutyObstacle),
    #[error("rejected: {0}")]
    Rejected(Rejection),
}

impl RaftNode {
    pub(crate) fn start_duties(self: &Arc<Self>) {
        let node = self.clone();
        self.tasks.spawn(
            "raft settling",
            async move { node.settle_until_closed().await },
        );
        let node = self.clone();
        self.tasks.background(
            "raft catch-up",
            async move { node.catch_up_forever().await },
        );
        let node = self.clone();
        self.tasks
            .background("regain the vote of a copied node", async move {
                node.regain_vote().await
            });
        let node = self.clone();
        self.tasks.background("raft addresses", async move {
            node.follow_members_forever().await
        });
        let node = self.clone();
        self.tasks.spawn("monitor the Raft log's disk", async move {
            node.watch_disk_until_closed().await
        });
        let node = self.clone();
        self.tasks.background("raft changes", async move {
            node.announce_changes_forever().await
        });
        let node = self.clone();
        self.tasks
            .background("monitor the Raft state machine", async move {
                node.watch_apply_forever().await
            });
        let node = self.clone();
        self.tasks
            .spawn("limit the size of the Raft log", async move {
                node.shorten_log_until_closed().await
            });
        let node = self.clone();
        self.tasks
            .background("raft ticks", async move { node.tick_forever().await });
        let node = self.clone();
        self.tasks.spawn("raft transfers", async move {
            node.review_transfers_until_closed().await
        });
    }

    /// One look for all jobs. A quorum is lost by the passing of time, for which there is no event.
    async fn announce_changes_forever(&self) {
        let mut seen = None;
        loop {
            let now = Some((
                self.applied(),
                self.is_leader(),
                self.has_quorum(),
                self.ownership(),
            ));
            if std::mem::replace(&mut seen, now) != now {
                self.tasks.jobs().announce_change();
            }
            self.tasks.jobs().pause(CHANGE_INTERVAL).await;
        }
    }

    /// Returns true if the running write or sync of the log has taken longer than `raft.sync_max_ms`.
    pub fn disk_hangs(&self) -> bool {
        self.log.sync_age() > self.options.sync_max
    }

    /// A disk that hangs fails nothing, and heartbeats need no disk: without this its node would lead on while no write
    /// of the cluster ends (faults F-25 and F-26).
    async fn watch_disk_until_closed(&self) {
        let closed = self.tasks.token();
        let mut hung = false;
        loop {
            tokio::select! {
                () = closed.cancelled() => return,
                () = self.tasks.jobs().pause(self.options.sync_max / 4) => {}
            }
            let hangs = self.disk_hangs();
            match (hung, hangs) {
                (false, true) => tracing::warn!(
                    "Raft log disk is stalled; this node is not ready and cannot be leader"
                ),
                (true, false) => tracing::info!("Raft log disk is responding again"),
                _ => {}
            }
            hung = hangs;
            if hangs && self.is_leader() {
                self.hand_over(runtime::now() + self.options.sync_max).await;
            }
        }
    }

    /// Looks again whenever who leads or who belongs changes, and after a failure with growing pauses.
    async fn settle_until_closed(&self) {
        let closed = self.tasks.token();
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
        loop {
            let (changed, registered) = (self.cluster.roles_changed(), self.member_registered());
            let pause = match self.settle().await {
                Ok(true) => {
                    backoff.reset();
                    REVIEW
                }
                Ok(false) => backoff.next_delay(),
                Err(error) => {
                    tracing::debug!(%error, "failed to reconcile cluster state; retrying");
                    backoff.next_delay()
                }
            };
            tokio::select! {
                () = closed.cancelled() => return,
                is_running = changed => if !is_running { return },
                () = registered => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    pub(crate) fn has_record(&self, node: NodeId) -> bool {
        matches!(facts::registered(&*self.state, node), Ok(Some(_)))
    }

    /// Completes when a member that has no record at this call gets one. It counts for the copies only from then on.
    pub(crate) fn member_registered(&self) -> impl Future<Output = ()> + '_ {
        let members = self.status().members.into_iter().map(|member| member.node);
        let awaited = Vec::from_iter(members.filter(|node| !self.has_record(*node)));
        async move {
            while !awaited.is_empty() {
                let next = LogIndex(self.applied().0 + 1);
                if awaited.iter().any(|node| self.has_record(*node)) {
                    return;
                }
                let waited = self.wait_applied(next, runtime::now() + REVIEW).await;
                if waited.is_err_and(|error| !matches!(error, LogError::Lagging)) {
                    break;
                }
            }
            std::future::pending().await
        }
    }

    /// One look at what this node still owes. False when something has to happen elsewhere first.
    async fn settle(&self) -> Result<bool, Undone> {
        let Some(cluster) = facts::cluster(&*self.state)? else {
            if self.is_leader() {
                self.name_cluster().await?;
            }
            return Ok(false);
        };
        self.cluster.peers.set_cluster(&cluster.cluster_id);
        if self.is_removed() {
            // A leader that removed it and died had not yet taken its vote. The next one goes on with that.
            self.hand_over(runtime::now() + DEADLINE).await;
            return Ok(!self.is_leader());
        }
        // Before it may have to wait for a leader: a voter whose disk was emptied is told by this that its vote is void.
        self.cluster.peers.set_disks(&facts::nodes(&*self.state)?);
        self.register().await?;
        if self.is_leader() {
            self.resume_change(runtime::now() + DEADLINE).await?;
            self.resume_removals(runtime::now() + DEADLINE).await?;
        }
        if !self.is_leader() {
            return Ok(true);
        }
        let is_agreed = self
            .align_copies(&cluster, runtime::now() + DEADLINE)
            .await?;
        let is_raised = self.raise_feature_level(runtime::now() + DEADLINE).await?;
        Ok(is_agreed && is_raised)
    }

    async fn name_cluster(&self) -> Result<(), Undone> {
        let (copies, write_copies) = self.wanted_copies()?;
        let command = Command::InitializeCluster(InitializeCluster {
            cluster_id: incarnation::cluster_id(),
            upload_key: incarnation::upload_key(),
            copies,
            write_copies,
        });
        log_hit("name_before_propose")?;
        match self.decide(command).await {
            // A leader before this one did it.
            Err(Undone::Rejected(Rejection::AlreadyInitialized)) => Ok(()),
            other => other.map(drop),
        }
    }

    async fn register(&self) -> Result<(), Undone> {
        let mut wanted = RegisterNode {
            node: self.options.node,
            http_address: self.options.http_address.clone(),
            grpc_address: self.options.grpc_address.clone(),
            disk_id: self.options.disk_id.clone(),
            profile: self.options.profile.clone(),
        };
        let known = facts::registered(&*self.state, wanted.node)?;
        if let Some(obstacle) = self.look_for_obstacle()? {
            // It goes on with what it did; everything else about it may be new.
            wanted.profile.blobs = known.as_ref().ok_or(obstacle)?.profile.blobs;
        }
        let is_current = known.is_some_and(|record| {
            (&record.http_address, &record.grpc_address, &record.disk_id)
                == (&wanted.http_address, &wanted.grpc_address, &wanted.disk_id)
                && record.profile == wanted.profile
        });
        if is_current {
            return Ok(());
        }
        log_hit("register_before_propose")?;
        match self.decide(Command::RegisterNode(wanted)).await {
            Err(Undone::Rejected(Rejection::DiskMismatch(node))) => {
                self.refuse_disk();
                Err(Undone::Rejected(Rejection::DiskMismatch(node)))
            }
            other => other.map(drop),
        }
    }

    async fn decide(&self, command: Command) -> Result<Outcome, Undone> {
        let outcome = self.propose(command, "", runtime::now() + DEADLINE).await?;
        match outcome.response {
            Response::Rejected(rejection) => Err(Undone::Rejected(rejection)),
            _ => Ok(outcome),
        }
    }

    async fn tick_forever(self: Arc<Self>) {
        let log: Arc<dyn MetadataLog> = self.clone();
        let mut job = Job::new(
            &self.tasks,
            "log-time",
            "advance log time",
            self.options.tick,
        )
        .steady()
        .on_leader(metadata::log::leading(&log));
        let mut clock = TickClock::default();
        loop {
            if !matches!(job.run(self.tick(&mut clock)).await, Some(Ok(()))) {
                clock = TickClock::default();
            }
        }
    }

    async fn tick(&self, clock: &mut TickClock) -> Result<(), Undone> {
        if facts::cluster(&*self.state)?.is_none() {
            *clock = TickClock::default();
            return Ok(());
        }
        let previous_sequence = facts::tick_sequence(&*self.state)?;
        let elapsed_ms = clock.advance(previous_sequence, runtime::now());
        log_hit("tick_before_propose")?;
        self.decide(Command::Tick(Tick {
            previous_sequence,
            elapsed_ms,
        }))
        .await
        .map(drop)
    }
}

/// Measures the time between the ticks of one leader with its monotonic clock. Time before its first tick is
/// not counted: log time may be late, never early (protocols.md section 2).
#[derive(Debug, Default)]
struct TickClock {
    /// The sequence the next tick should follow, and when the last one was measured.
    last: Option<(u64, Instant)>,
}

impl TickClock {
    /// Milliseconds to propose with a tick that follows `previous_sequence`, measured at `now`.
    fn advance(&mut self, previous_sequence: u64, now: Instant) -> u64 {
        let elapsed = match self.last {
            // Another leader ticked meanwhile, or ours was lost: its time is not ours to count.
            Some((expected, at)) if expected == previous_sequence => {
                now.saturating_duration_since(at)
            }
            _ => Duration::ZERO,
        };
        self.last = Some((previous_sequence + 1, now));
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_time_counts_only_what_one_leader_measured_between_its_own_ticks() {
        let start = runtime::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut clock = TickClock::default();
        assert_eq!(clock.advance(7, at(0)), 0, "a new leader starts at zero");
        assert_eq!(clock.advance(8, at(10)), 10_000);
        assert_eq!(
            clock.advance(8, at(20)),
            0,
            "the tick of second 10 was lost"
        );
        assert_eq!(clock.advance(9, at(30)), 10_000);
        assert_eq!(clock.advance(12, at(40)), 0, "somebody else led meanwhile");
    }
}
