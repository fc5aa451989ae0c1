//! Maintains the cluster's membership: assigns node IDs, chooses the voters and the leader, and retires dead nodes.
//!
//! It makes one change at a time, through the same checks as an operator's commands. This crate must not know gRPC or
//! configuration files. See decision 44.

mod act;
mod enroll;
mod observe;
mod plan;
mod settings;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consensus::{Member, MembershipError, RaftNode};
use metadata::command::{Command, RecordEvent};
use metadata::connectivity::Connectivity;
use metadata::ids::NodeId;
use metadata::log::{LogError, MetadataLog as _};
use metadata::resource::Invalid;
use metadata::response::{Rejection, Response};
use metadata::view::ViewError;
use parking_lot::Mutex;
use proto::admin::AutopilotStatus;
use runtime::Shutdown;

pub use enroll::Admission;

/// The name under which autopilot's changes appear in the audit log.
const PRINCIPAL: &str = "autopilot";
const TIMEOUT: Duration = Duration::from_secs(10);

/// An error from an autopilot operation.
#[derive(Debug, thiserror::Error)]
pub enum AutopilotError {
    /// The membership change was refused or did not complete.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// A proposal to the Raft log or a read barrier failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The replicated state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// An argument is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The operation is not allowed in the cluster's current state.
    #[error("{0}")]
    Refused(String),
    /// The operation is temporarily impossible, and can be retried.
    #[error("{0}")]
    Unavailable(String),
}

/// The result of an autopilot operation.
pub type Result<T> = std::result::Result<T, AutopilotError>;

/// Autopilot's interface to things outside Raft: the orchestrator, blob rebalancing and network connectivity.
#[async_trait::async_trait]
pub trait Platform: Send + Sync + 'static {
    /// Returns the members that an orchestrator, such as Kubernetes, is removing in a scale-down.
    async fn leaving(&self, members: &[Member]) -> Result<Vec<NodeId>>;

    /// Starts a pass that rebalances blobs onto `node`.
    async fn rebalance(&self, node: NodeId) -> Result<()>;

    /// Returns which voters and spares can reach each other, according to the reports that this node has received.
    fn connectivity(&self) -> Connectivity {
        Connectivity::default()
    }

    /// Returns true if another node reports a fault, such as a hung disk, that would keep it from doing a leader's jobs.
    fn cannot_lead(&self, _node: NodeId) -> bool {
        false
    }

    /// Returns true if another node reports that its pod has been told to stop.
    fn is_terminating(&self, _node: NodeId) -> bool {
        false
    }
}

/// The result of the leader's most recent planning step, kept for status requests.
#[derive(Clone, Default)]
struct Report {
    term: u64,
    status: AutopilotStatus,
    has_spare: bool,
}

/// The service that maintains the cluster's membership. Every node has an instance.
pub struct Autopilot {
    raft: Arc<RaftNode>,
    work: Shutdown,
    latest: Mutex<Report>,
    /// For each member, the last time that a node with an empty disk requested a new ID from the member's address.
    emptied: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Autopilot {
    /// Creates the service. It handles requests immediately, but makes no automatic changes until [`Autopilot::start`]
    /// is called.
    pub fn new(raft: Arc<RaftNode>, work: Shutdown) -> Arc<Autopilot> {
        Arc::new(Autopilot {
            raft,
            work,
            latest: Mutex::default(),
            emptied: Mutex::default(),
        })
    }

    async fn propose(&self, command: Command, principal: &str) -> Result<()> {
        match self
            .raft
            .propose(command, principal, deadline())
            .await?
            .response
        {
            Response::Rejected(Rejection::StaleResource { .. }) => {
                Err(MembershipError::Busy.into())
            }
            Response::Rejected(rejection) => Err(MembershipError::Refused(rejection).into()),
            _ => Ok(()),
        }
    }

    async fn audit(&self, action: &str, target: String, detail: String) -> Result<()> {
        tracing::info!(action, "autopilot: {detail}");
        let event = RecordEvent {
            action: format!("autopilot.{action}"),
            target,
            detail,
            ..RecordEvent::default()
        };
        self.propose(Command::RecordEvent(event), PRINCIPAL).await
    }

    /// Runs `task` as a separate task, so that it is not cancelled if the caller disconnects or this node loses
    /// leadership.
    async fn tracked(&self, task: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
        self.work
            .run("autopilot change", task)
            .await
            .map_err(|_| LogError::ShuttingDown)?
    }
}

fn deadline() -> Instant {
    runtime::now() + TIMEOUT
}
