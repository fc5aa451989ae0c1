//! When a read asks the cluster, and when this node's own state is enough.
//!
//! Every read has a level (`deploy/docs/consistency.md`). At `Linearizable` it asks first: what was deleted through one node
//! must be gone from all (invariant I11), content by digest included. A node that is cut off cannot know what the others
//! do meanwhile, so it refuses, except for blobs, which it serves for a while, because a pull that has its manifest should
//! end (protocols.md section 10, rule 7). At the weaker levels it looks first and asks when that is not good enough. A
//! "no" never is: only a node that is known to be up to date gives one.

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use metadata::command::Command;
use metadata::ids::LogIndex;
use metadata::log::{LogError, QuorumLoss};
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use runtime::Age as _;

use crate::error::{About, RegistryError, no_answer, refused, unreadable};
use crate::read_level::Promise;
use crate::{Caller, Freshness, Lag, ReadLevel, Registry, Result, Seen, SeenState};

impl Registry {
    /// Whether reads at the configured level are served now although this node is not up to date.
    pub fn serves_stale_reads(&self) -> bool {
        let promise = self.options.get().reads.promise(None);
        if promise.level.falls_back() && self.log.has_quorum() && !self.is_excused(true) {
            return false;
        }
        let seen = self.look_with_lag(&SeenState::default(), &promise, |_| Ok(()));
        let is_kept =
            |(seen, lag): (Seen<()>, Lag)| seen.revision > LogIndex(0) && promise.is_kept_by(&lag);
        self.log.may_answer_alone() && seen.is_ok_and(is_kept)
    }

    /// Reads what is in the state: tags, manifests, lists. `query` says with `Err` that there is nothing, and why.
    pub(crate) async fn read<T>(
        &self,
        caller: &Caller,
        query: impl Fn(&dyn MetadataView) -> std::result::Result<Result<T>, ViewError>,
    ) -> Result<Seen<T>> {
        self.read_within(caller, Freshness::Configured, query).await
    }

    /// Reads a blob, which is served for a while when nobody can be asked.
    pub(crate) async fn read_blob<T>(
        &self,
        caller: &Caller,
        query: impl Fn(&dyn MetadataView) -> std::result::Result<Result<T>, ViewError>,
    ) -> Result<Seen<T>> {
        self.read_within(caller, Freshness::Blob, query).await
    }

    /// Reads at the level of the request. When the cluster must be asked and does not answer, a state that was up to date
    /// a short while ago will do for a blob.
    pub(crate) async fn read_within<T>(
        &self,
        caller: &Caller,
        freshness: Freshness,
        query: impl Fn(&dyn MetadataView) -> std::result::Result<Result<T>, ViewError>,
    ) -> Result<Seen<T>> {
        self.catch_up(caller).await?;
        let promise = self.promise(caller);
        self.read_counts.count(promise.level);
        if let Some(bounded) = self
            .relaxed(&promise, freshness)
            .filter(|_| !caller.seen.is_current())
            && let Some(found) = self.own_answer(&caller.seen, &bounded, &query)?
        {
            return Ok(found);
        }
        if promise.level.falls_back() && self.barrier_unless_lost(caller).await? {
            return found(self.look_for(caller, &query)?);
        }
        if let Some(found) = self.own_answer(&caller.seen, &promise, &query)? {
            return Ok(found);
        }
        if promise.level != ReadLevel::Linearizable {
            self.read_counts.count_asked(promise.level);
        }
        let mut is_current = self.ask_cluster(caller, self.offline(freshness)).await?;
        let (mut seen, mut lag) = self.look_with_lag(&caller.seen, &promise, &query)?;
        if seen.value.is_err() && !is_current {
            self.barrier(caller.deadline).await?;
            is_current = true;
            (seen, lag) = self.look_with_lag(&caller.seen, &promise, &query)?;
        }
        if promise.level != ReadLevel::Linearizable || !is_current {
            caller.seen.note_lag(lag);
        }
        found(seen)
    }

    /// Looks for what the log decides about afterwards: only a "no" must be certain.
    pub(crate) async fn find<T>(
        &self,
        caller: &Caller,
        query: impl Fn(&dyn MetadataView) -> std::result::Result<Result<T>, ViewError>,
    ) -> Result<Seen<T>> {
        self.catch_up(caller).await?;
        let seen = self.look_for(caller, &query)?;
        if seen.value.is_ok() {
            return found(seen);
        }
        self.barrier(caller.deadline).await?;
        found(self.look_for(caller, &query)?)
    }

    /// What the request is promised.
    pub(crate) fn promise(&self, caller: &Caller) -> Promise {
        self.options.get().reads.promise(caller.wish.as_ref())
    }

    /// What this node answers without asking, when that keeps the promise. The state is judged after the look at it: the
    /// process may have been stopped for long just before.
    pub(crate) fn own_answer<T>(
        &self,
        state: &SeenState,
        promise: &Promise,
        query: impl Fn(&dyn MetadataView) -> std::result::Result<Result<T>, ViewError>,
    ) -> Result<Option<Seen<T>>> {
        if promise.level == ReadLevel::Linearizable || !self.log.may_answer_alone() {
            return Ok(None);
        }
        let (seen, lag) = self.look_with_lag(state, promise, query)?;
        // A node that has applied nothing has no state, not an empty one.
        let has_state = seen.revision > LogIndex(0);
        if !has_state || seen.value.is_err() || !promise.is_kept_by(&lag) {
            return Ok(None);
        }
        if promise.is_wearing_off(&lag) {
            self.ask_in_background(promise.bounds.age);
        }
        state.note_lag(lag);
        found(seen).map(Some)
    }

    /// A barrier that fails as soon as the quorum is known to be lost.
    pub(crate) async fn barrier_while_quorum(&self, deadline: Instant) -> Result<()> {
        tokio::select! {
            biased;
            () = self.log.quorum_lost(QuorumLoss::Noticed) => Err(no_answer(LogError::QuorumLost)),
            passed = self.barrier(deadline) => passed,
        }
    }

    /// Asks the cluster. False when it did not answer, and this node was up to date within `offline`.
    pub(crate) async fn ask_cluster(&self, caller: &Caller, offline: Duration) -> Result<bool> {
        if caller.seen.is_current() {
            return Ok(true);
        }
        let is_recent = || {
            let last = self.confirmed.last();
            last.is_some_and(|moment| moment.age() < offline) && self.log.may_answer_alone()
        };
        let deadline = match is_recent() {
            true => caller.deadline.min(runtime::now() + BLOB_PATIENCE),
            false => caller.deadline,
        };
        match self.barrier(deadline).await {
            Ok(()) => Ok(true),
            Err(_) if is_recent() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Asks for those who read next. An answer that takes longer than `longest`, their bound, is of no use to them.
    fn ask_in_background(&self, longest: Duration) {
        let Ok(turn) = self.confirmed.asking.clone().try_acquire_owned() else {
            return;
        };
        let (log, confirmed) = (self.log.clone(), self.confirmed.clone());
        // A request may name any bound; no question takes that long.
        let longest = longest.min(UPKEEP_TIMEOUT);
        let question = async move {
            let asked = runtime::now();
            // Without an answer the state grows older, and whom it is too old for asks again.
            if log.barrier(asked + longest).await.is_ok() {
                confirmed.at(asked);
            }
            drop(turn);
        };
        drop(
            self.shutdown
                .spawn("refresh the state for bounded-staleness reads", question),
        );
    }

    /// A look, noted in `state`, and how far behind what it saw may be.
    fn look_with_lag<T>(
        &self,
        state: &SeenState,
        promise: &Promise,
        query: impl FnOnce(&dyn MetadataView) -> std::result::Result<T, ViewError>,
    ) -> Result<(Seen<T>, Lag)> {
        // Before the look: what is confirmed later may not be in what it sees.
        let confirmed = self.confirmed.last();
        let seen = self.look(query)?;
        state.note(seen.revision);
        let entries = self.log.committed();
        // `Bounded` is a guarantee, and so must not depend on the wall clock.
        let before_restart = || {
            let age = self
                .confirmed
                .age_before_restart(seen.revision, self.shutdown.clock().wall());
            age.filter(|_| promise.level.falls_back())
        };
        let lag = Lag {
            age: confirmed.map(|moment| moment.age()).or_else(before_restart),
            entries: entries.map(|committed| committed.0.saturating_sub(seen.revision.0)),
        };
        Ok((seen, lag))
    }

    /// Proposes what the caller asked for; a refusal becomes an error that speaks of `about`.
    pub(crate) async fn submit(
        &self,
        command: Command,
        caller: &Caller,
        about: About<'_>,
    ) -> Result<Seen<Response>> {
        self.claim_for(&command);
        let asked = runtime::now();
        let outcome = Box::pin(self.propose_for(caller, command)).await?;
        // Applied here, behind everything that was acknowledged before. What is refused for its size alone need not have
        // been in the log.
        if outcome.response != Response::Rejected(Rejection::OutOfBounds) {
            self.confirmed.at(asked);
        }
        caller.seen.note(outcome.index);
        match outcome.response {
            Response::Rejected(rejection) => Err(refused(rejection, &about)),
            value => Ok(Seen {
                revision: outcome.index,
                value,
            }),
        }
    }

    /// Waits for the state the caller already knows of.
    pub(crate) async fn catch_up(&self, caller: &Caller) -> Result<()> {
        match caller.min_revision {
            Some(index) => self.wait_applied(index, caller.deadline).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> Result<()> {
        let applied = self.log.wait_applied(index, deadline);
        self.unless_quorum_lost(applied, LogError::Lagging).await
    }

    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<()> {
        let asked = runtime::now();
        let passed = self.log.barrier(deadline);
        self.unless_quorum_lost(passed, LogError::QuorumLost)
            .await?;
        self.confirmed.at(asked);
        Ok(())
    }

    /// Gives up with `error` once the quorum has been lost for long. One short attempt is always made.
    pub(crate) async fn unless_quorum_lost<T>(
        &self,
        attempt: impl Future<Output = std::result::Result<T, LogError>>,
        error: LogError,
    ) -> Result<T> {
        let hopeless = async {
            tokio::time::sleep(SHORT_ATTEMPT).await;
            self.log.quorum_lost(QuorumLoss::Lasting).await;
        };
        tokio::select! {
            biased;
            outcome = attempt => outcome.map_err(no_answer),
            () = hopeless => Err(no_answer(error)),
        }
    }

    /// Refuses a write before it waits for tickets or copies, if the quorum has been lost for long.
    pub(crate) async fn require_quorum(&self, caller: &Caller) -> Result<()> {
        match self.log.quorum_lost(QuorumLoss::Lasting).now_or_never() {
            Some(()) => self.barrier(caller.deadline).await,
            None => Ok(()),
        }
    }

    /// What this node has applied, in one view.
    pub(crate) fn look<T>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> std::result::Result<T, ViewError>,
    ) -> Result<Seen<T>> {
        let read = |view: &dyn MetadataView| {
            Ok(Seen {
                revision: view.applied(),
                value: query(view)?,
            })
        };
        metadata::log::read(&*self.log, read).map_err(unreadable)
    }

    /// The same on behalf of a request.
    pub(crate) fn look_for<T>(
        &self,
        caller: &Caller,
        query: impl FnOnce(&dyn MetadataView) -> std::result::Result<T, ViewError>,
    ) -> Result<Seen<T>> {
        let seen = self.look(query)?;
        caller.seen.note(seen.revision);
        Ok(seen)
    }

    /// Runs what must not stop halfway in a task of its own, and waits for it. A client that goes away takes the
    /// waiting with it, not the task.
    pub(crate) async fn run<T, F>(&self, name: &'static str, task: F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        match self.shutdown.run(name, task).await {
            Ok(outcome) => outcome,
            Err(error) if error.is_panic() => {
                Err(RegistryError::Internal(format!("{name} panicked")))
            }
            Err(_) => Err(no_answer(LogError::ShuttingDown)),
        }
    }

    /// Proposes upkeep of this node.
    pub(crate) async fn upkeep(&self, command: Command) -> Result<Seen<Response>> {
        let deadline = runtime::now() + UPKEEP_TIMEOUT;
        let caller = Caller {
            host: String::new(),
            source_time: None,
            permit: None,
            may_delete: true,
            is_forwarded: false,
            subject: String::new(),
            min_revision: None,
            wish: None,
            deadline,
            seen: SeenState::default(),
        };
        self.submit(command, &caller, About::Upkeep).await
    }
}

/// The answer, or why there is none.
fn found<T>(seen: Seen<Result<T>>) -> Result<Seen<T>> {
    let revision = seen.revision;
    seen.value.map(|value| Seen { revision, value })
}

/// How long a read of a blob waits for the cluster before it answers from what this node knew a moment ago. Longer
/// than a barrier takes on a busy cluster, short for a client when there is no quorum.
const BLOB_PATIENCE: Duration = Duration::from_secs(1);

/// How long a request tries when the quorum has been lost for long. A request may make two such attempts.
const SHORT_ATTEMPT: Duration = Duration::from_millis(300);

/// How long upkeep waits for the log. Long enough for an election; what fails is done again later.
const UPKEEP_TIMEOUT: Duration = Duration::from_secs(10);
