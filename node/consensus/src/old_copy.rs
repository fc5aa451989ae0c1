//! Keeps a node from voting if it was started from a copy of its data directory, because the copy may be out of date.
//!
//! Such a node may have forgotten entries that it acknowledged. If a majority of the voters started from old copies,
//! they could elect a leader that lacks those entries, although another voter still has them.
//!
//! The node therefore neither votes nor campaigns until a leader has brought it up to date, or until every voter has
//! reported the end of its log. In the second case, the node votes only for a candidate that has the newest log. A sole
//! voter does not wait, so `argosy recover` ends the wait by making the node the only voter.

use std::time::Duration;

use futures::future::join_all;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;

use crate::network::convert;
use crate::node::RaftNode;
use crate::options::Member;
use crate::types::LogId;

const INTERVAL: Duration = Duration::from_millis(250);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// The candidates that this node may vote for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ballot {
    /// Raft's normal rules apply.
    Any,
    /// The node votes for nobody, because these voters have not said where their logs end.
    Withheld(Vec<NodeId>),
    /// The node votes only for a candidate whose log reaches this entry, which is the newest entry in any voter's log.
    Reaching(Option<LogId>),
}

impl Ballot {
    pub(crate) fn at_start(is_old_copy: bool) -> Ballot {
        if is_old_copy {
            Ballot::Withheld(Vec::new())
        } else {
            Ballot::Any
        }
    }

    pub(crate) fn allows(&self, last_entry: Option<LogId>) -> bool {
        match self {
            Ballot::Any => true,
            Ballot::Withheld(_) => false,
            Ballot::Reaching(newest) => last_entry >= *newest,
        }
    }
}

impl RaftNode {
    /// Returns the voters that this node must hear from before it votes. The list is empty unless the node started from
    /// a copy that may be out of date.
    pub fn voters_awaited_by_copy(&self) -> Vec<NodeId> {
        match &*self.ballot.lock() {
            Ballot::Withheld(silent) => silent.clone(),
            Ballot::Any | Ballot::Reaching(_) => Vec::new(),
        }
    }

    /// Polls the voters and updates the [`Ballot`], until a leader has confirmed that this node has every committed entry.
    /// The node then votes normally again.
    pub(crate) async fn regain_vote(&self) {
        if *self.ballot.lock() == Ballot::Any {
            return;
        }
        while !(self.has_quorum() && self.barrier(runtime::now() + BARRIER_TIMEOUT).await.is_ok()) {
            match self.log.last_id() {
                Ok(own) => self.set_ballot(self.poll_voters(own).await, own),
                Err(error) => tracing::warn!(%error, "failed to read the end of the Raft log"),
            }
            tokio::time::sleep(INTERVAL).await;
        }
        self.set_ballot(Ballot::Any, None);
    }

    fn set_ballot(&self, ballot: Ballot, own: Option<LogId>) {
        let may_campaign = ballot.allows(own);
        *self.ballot.lock() = ballot;
        self.cluster.raft.runtime_config().elect(may_campaign);
    }

    async fn poll_voters(&self, own: Option<LogId>) -> Ballot {
        let ask = async |node: NodeId| {
            let grpc_address = self.address_of(node)?;
            let response = self.probe(&Member { node, grpc_address }).await?;
            response.last_entry.map(convert::log_id_from_wire)
        };
        let mut others = self.known_voters();
        others.retain(|node| *node != self.options.node);
        let ends = join_all(others.iter().copied().map(ask)).await;
        let silent = others.iter().zip(&ends).filter(|(_, end)| end.is_none());
        let silent = Vec::from_iter(silent.map(|(node, _)| *node));
        if silent.is_empty() {
            Ballot::Reaching(ends.into_iter().fold(own, Ord::max))
        } else {
            Ballot::Withheld(silent)
        }
    }
}
