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

/// The principal in the audit log.
const PRINCIPAL: &str = "autopilot";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum AutopilotError {
    /// Consensus refused the change, or did not finish it.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The log did not decide.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state cannot be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// An argument is out of bounds.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The cluster's state does not allow it.
    #[error("{0}")]
    Refused(String),
    /// It may work later.
    #[error("{0}")]
    Unavailable(String),
}

/// The outcome of an operation.
pub type Result<T> = std::result::Result<T, AutopilotError>;

/// What autopilot needs from outside the log.
#[async_trait::async_trait]
pub trait Platform: Send + Sync + 'static {
    /// Those of `members` that an orchestrator has scaled away.
    async fn leaving(&self, members: &[Member]) -> Result<Vec<NodeId>>;

    /// Starts a rebalancing pass on that node.
    async fn rebalance(&self, node: NodeId) -> Result<()>;

    /// The links among the voters and spares, as this node has heard.
    fn connectivity(&self) -> Connectivity {
        Connectivity::default()
    }
}

/// The leader's last plan.
#[derive(Clone, Default)]
struct Report {
    term: u64,
    status: AutopilotStatus,
    has_spare: bool,
}

/// One node's autopilot.
pub struct Autopilot {
    raft: Arc<RaftNode>,
    work: Shutdown,
    latest: Mutex<Report>,
    /// When an empty node last asked for an ID from a member's address.
    emptied: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Autopilot {
    /// It serves requests at once, and makes changes after [`Autopilot::start`].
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
        };
        self.propose(Command::RecordEvent(event), PRINCIPAL).await
    }

    /// Neither a caller that goes away nor lost leadership stops `task` halfway.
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
