//! Applying entries: the only code that changes the replicated state.
//!
//! Deterministic and synchronous: it reads through its overlay, writes into its overlay, and everything else it
//! needs is in the entry. Every command checks all its preconditions before its first write, so a rejected one
//! changes nothing. Work is proportional to the command, or to what it removes, never to a repository.

mod blob;
mod cluster;
mod collect;
mod event;
mod expire;
mod forget;
mod index;
mod join;
mod keep;
mod manifest;
mod node;
mod placement;
mod publish;
mod quota;
mod remember;
mod resource;
mod restore;
mod review;
mod rules;
mod session;
mod tag;
mod ticket;
mod time;

use oci::RepositoryName;

use crate::changes::Overlay;
use crate::codec::Record;
use crate::command::Command;
use crate::entry::Entry;
use crate::ids::{LogIndex, LogTime, RepositoryId, RuleId};
use crate::key::{self, Table};
use crate::placement::{PlacementRules, Topology};
use crate::record::{
    ClusterRecord, EdgeKind, RepositoryRecord, RepositoryStateRecord, RevisionRecord, TimeRecord,
    TotalsRecord,
};
use crate::response::{Outcome, Rejection, Response};
use crate::scan;
use crate::view::{MetadataView, ViewError};

pub use blob::REPAIR_TTL_MS;
pub use collect::{
    MAX_BLOBS_PER_COMMAND, MAX_GC_BUDGET, MAX_MANIFESTS_PER_COMMAND, MAX_REASON_BYTES,
};
pub use expire::MAX_EXPIRED_PER_COMMAND;
pub use forget::MAX_FORGOTTEN_PER_COMMAND;
pub use index::TAG_HISTORY_MAX;
pub use placement::MAX_PLACEMENTS_PER_COMMAND;
pub use quota::{SCANNER, full_quota};
pub use remember::DELETED_TTL_MS;
pub use rules::MAX_RECOUNT_BUDGET;
pub use session::{ANSWERS_PER_SESSION, SESSION_TTL_MS};
pub use ticket::{MAX_TICKET_TTL_MS, MAX_TICKETS_PER_COMMAND};
pub use time::{MAX_TICK_MS, TICKETS_EXPIRED_PER_TICK};

/// Applying failed. The node must stop: its state can no longer follow that of its peers.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The state could not be read or decoded.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The state contradicts itself; `invariants::check` says where.
    #[error("replicated state violates an invariant: {law}")]
    Broken {
        /// A description of the inconsistency.
        law: &'static str,
    },
}

/// Applies the entry at `at` and says what was decided.
///
/// # Errors
/// [`ApplyError`], after which nothing of the overlay may be committed.
pub fn apply(state: &mut Overlay<'_>, at: LogIndex, entry: &Entry) -> Result<Response, ApplyError> {
    apply_outcome(state, at, entry).map(|outcome| outcome.response)
}

/// [`apply`] with the index that decided: for a repeated request that of the entry that was applied first.
///
/// # Errors
/// As [`apply`].
pub fn apply_outcome(
    state: &mut Overlay<'_>,
    at: LogIndex,
    entry: &Entry,
) -> Result<Outcome, ApplyError> {
    let time: TimeRecord = scan::load(state, &key::single(Table::Time))?.unwrap_or_default();
    let mut scope = Scope {
        state,
        at,
        now: time.now,
        entry,
        totals: None,
        level: None,
        new_repositories: 0,
        warnings: Vec::new(),
    };
    if let Some(request) = entry.request {
        match session::look_up(&scope, request)? {
            session::Request::New => {}
            session::Request::Repeated(outcome) => return Ok(outcome),
            session::Request::TooOld => {
                return Ok(Outcome {
                    index: at,
                    response: Response::Rejected(Rejection::RequestTooOld),
                });
            }
        }
    }
    let response = match run(&mut scope, &entry.command) {
        Ok(response) => response,
        Err(Refusal::Rejected(rejection)) => Response::Rejected(rejection),
        Err(Refusal::Fatal(error)) => return Err(error),
    };
    scope.save_totals();
    event::record(&mut scope, &response)?;
    let outcome = Outcome {
        index: at,
        response,
    };
    if let Some(request) = entry.request {
        session::remember(&mut scope, request, &outcome)?;
    }
    Ok(outcome)
}

/// What the command would get as the next entry. Nothing is changed.
///
/// # Errors
/// As [`apply`].
pub fn try_out(view: &dyn MetadataView, command: Command) -> Result<Response, ApplyError> {
    try_on(&mut Overlay::new(view), command)
}

/// [`try_out`] that leaves the changes in `state`.
///
/// # Errors
/// As [`apply`].
pub fn try_on(state: &mut Overlay<'_>, command: Command) -> Result<Response, ApplyError> {
    let entry = Entry {
        request: None,
        proposed_at: Default::default(),
        subject: "dry run".to_owned(),
        command,
    };
    apply(state, LogIndex(state.applied().0 + 1), &entry)
}

fn run(scope: &mut Scope<'_, '_>, command: &Command) -> Result<Response, Refusal> {
    resource::check_principal(scope)?;
    match command {
        Command::InitializeCluster(command) => cluster::initialize(scope, command),
        Command::SetReplication(command) => cluster::set_replication(scope, command),
        Command::RegisterNode(command) => node::register(scope, command),
        Command::OpenTickets(command) => ticket::open(scope, command),
        Command::RenewTickets(command) => ticket::renew(scope, command),
        Command::CloseTickets(command) => ticket::close(scope, command),
        Command::CommitBlob(command) => blob::commit(scope, command, false),
        Command::StageBlob(command) => blob::commit(scope, command, true),
        Command::Publish(command) => publish::publish(scope, command),
        Command::MountBlob(command) => blob::mount(scope, command),
        Command::TouchBlob(command) => blob::touch(scope, command),
        Command::UnlinkBlob(command) => blob::unlink(scope, command),
        Command::PutManifest(command) => manifest::put(scope, command),
        Command::DeleteManifest(command) => manifest::delete(scope, command),
        Command::DeleteTag(command) => tag::delete(scope, command),
        Command::AddPlacements(command) => placement::add(scope, command),
        Command::DropPlacement(command) => placement::drop_surplus(scope, command),
        Command::ReportLost(command) => placement::report_lost(scope, command),
        Command::Tick(command) => time::tick(scope, command),
        Command::GcStep(command) => collect::step(scope, command),
        Command::DeleteBlobs(command) => collect::delete_blobs(scope, command),
        Command::PauseGc(command) => collect::pause(scope, command),
        Command::ResumeGc => collect::resume(scope),
        Command::CollectManifests(command) => collect::collect_manifests(scope, command),
        Command::RestoreManifest(command) => restore::manifest(scope, command),
        Command::RestoreTag(command) => restore::tag(scope, command),
        Command::SetNodeState(command) => node::set_state(scope, command),
        Command::RemoveNode(command) => node::remove(scope, command),
        Command::RecoverCluster(command) => cluster::recover(scope, command),
        Command::SetPlacementRules(command) => rules::set(scope, command),
        Command::RecountLinks(command) => rules::recount(scope, *command),
        Command::RaiseFeatureLevel(command) => cluster::raise_feature_level(scope, *command),
        Command::RedeemToken(command) => join::redeem(scope, command),
        Command::PutResource(command) => resource::put(scope, command),
        Command::DeleteResource(command) => resource::delete(scope, command),
        Command::ChangeResources(command) => resource::change(scope, command),
        Command::RemoveLinks(command) => collect::remove_links(scope, command),
        Command::ForgetTags(command) => forget::tags(scope, command),
        Command::LeaveBucket(leaves) => cluster::leave_bucket(scope, *leaves),
        Command::CountQuota(id) => quota::step(scope, id),
        Command::ExpireTags(command) => expire::expire(scope, command),
        Command::RecordEvent(_) => Ok(Response::Done),
        Command::Authorized(revision, command) => {
            resource::check_revision(scope, *revision)?;
            run(scope, command)
        }
        Command::Caused(_, command) => run(scope, command),
    }
}

/// Why a command stopped. With `?` a precondition reads as one line.
enum Refusal {
    /// It was not accepted. Nothing was written.
    Rejected(Rejection),
    /// It could not be decided.
    Fatal(ApplyError),
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Refusal {
        Refusal::Rejected(rejection)
    }
}

impl From<ApplyError> for Refusal {
    fn from(error: ApplyError) -> Refusal {
        Refusal::Fatal(error)
    }
}

impl From<ViewError> for Refusal {
    fn from(error: ViewError) -> Refusal {
        Refusal::Fatal(error.into())
    }
}

/// What a command works in: the overlay, and the circumstances of its entry.
struct Scope<'s, 'v> {
    state: &'s mut Overlay<'v>,
    at: LogIndex,
    now: LogTime,
    entry: &'s Entry,
    /// Read on first use, written once per entry.
    totals: Option<TotalsRecord>,
    /// The feature level, read on first use.
    level: Option<u32>,
    /// How many this entry has created.
    new_repositories: u64,
    /// The events that follow the command's own events, such as the warning about a nearly full quota.
    warnings: Vec<crate::event::Event>,
}

impl Scope<'_, '_> {
    /// For parts that depend on each other: they run on an overlay of their own, which a rejection discards.
    fn all_or_nothing(
        &mut self,
        parts: impl FnOnce(&mut Scope<'_, '_>) -> Result<(), Refusal>,
    ) -> Result<Response, Refusal> {
        let mut trial = Overlay::new(&*self.state);
        let mut inner = Scope {
            state: &mut trial,
            at: self.at,
            now: self.now,
            entry: self.entry,
            totals: None,
            level: None,
            new_repositories: 0,
            warnings: Vec::new(),
        };
        parts(&mut inner)?;
        inner.save_totals();
        self.warnings.append(&mut inner.warnings);
        let changes = trial.into_changes();
        self.state.extend(changes);
        Ok(Response::Done)
    }

    fn load<R: Record>(&self, key: &[u8]) -> Result<Option<R>, ApplyError> {
        Ok(scan::load(self.state, key)?)
    }

    /// The record that another record promises.
    fn load_promised<R: Record>(&self, key: &[u8], law: &'static str) -> Result<R, ApplyError> {
        self.load(key)?.ok_or(ApplyError::Broken { law })
    }

    fn exists(&self, key: &[u8]) -> Result<bool, ApplyError> {
        Ok(scan::exists(self.state, key)?)
    }

    fn save<R: Record>(&mut self, key: Vec<u8>, record: &R) {
        self.state.put(key, record.encode());
    }

    fn save_edge(&mut self, key: Vec<u8>, kind: EdgeKind) {
        self.state.put(key, kind.encode());
    }

    fn mark(&mut self, key: Vec<u8>) {
        self.state.put(key, Vec::new());
    }

    fn delete(&mut self, key: Vec<u8>) {
        self.state.delete(key);
    }

    fn totals(&mut self) -> Result<&mut TotalsRecord, ApplyError> {
        let totals = match self.totals.take() {
            Some(totals) => totals,
            None => self.load(&key::single(Table::Totals))?.unwrap_or_default(),
        };
        Ok(self.totals.insert(totals))
    }

    fn save_totals(&mut self) {
        if let Some(totals) = self.totals.take() {
            self.save(key::single(Table::Totals), &totals);
        }
    }

    fn level(&mut self) -> Result<u32, ApplyError> {
        if self.level.is_none() {
            let cluster: Option<ClusterRecord> = self.load(&key::single(Table::Cluster))?;
            self.level = cluster.map(|cluster| cluster.feature_level);
        }
        Ok(self.level.unwrap_or(0))
    }

    fn cluster(&self) -> Result<ClusterRecord, Refusal> {
        Ok(self
            .load(&key::single(Table::Cluster))?
            .ok_or(Rejection::NotInitialized)?)
    }

    /// What decides where copies belong.
    fn topology(&self) -> Result<Topology, Refusal> {
        Ok(Topology::load_with(self.state, Some(&self.cluster()?))?)
    }

    /// The rule of a repository.
    fn rule_of(&self, name: &RepositoryName) -> Result<RuleId, ApplyError> {
        Ok(PlacementRules::load(self.state)?.rule_of(name))
    }

    fn repository(&self, name: &RepositoryName) -> Result<Option<RepositoryId>, ApplyError> {
        let record: Option<RepositoryRecord> = self.load(&key::repository(name))?;
        Ok(record.map(|record| record.id))
    }

    fn known_repository(&self, name: &RepositoryName) -> Result<RepositoryId, Refusal> {
        Ok(self.repository(name)?.ok_or(Rejection::RepositoryUnknown)?)
    }

    fn repository_or_new(&mut self, name: &RepositoryName) -> Result<RepositoryId, ApplyError> {
        if let Some(id) = self.repository(name)? {
            return Ok(id);
        }
        let id = RepositoryId::new(self.at, self.new_repositories);
        self.new_repositories += 1;
        self.save(key::repository(name), &RepositoryRecord { id });
        let state = RepositoryStateRecord {
            name: name.clone(),
            empty_since: None,
        };
        self.save(key::repository_state(id), &state);
        self.catalog_changed();
        self.totals()?.repositories += 1;
        Ok(id)
    }

    /// A name of a repository came or went.
    fn catalog_changed(&mut self) {
        let changed_at = self.at;
        self.save(key::single(Table::Catalog), &RevisionRecord { changed_at });
    }
}

#[cfg(test)]
mod tests;
