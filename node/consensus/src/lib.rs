//! The replicated log of commands: openraft lives here and nowhere else.
//!
//! **Promises**, in Raft's words: a command is answered once it is committed by a quorum and applied on the
//! node that was asked; it is applied at most once, however often it had to be sent; a barrier passes only
//! after a quorum confirmed the leader in its office; a disk that was wiped or replaced does not vote; the log
//! is purged only behind a durable state; every wait ends at its deadline.
//!
//! **Must not know** RocksDB, blobs, HTTP or configuration files. openraft's types stay inside: services see
//! [`metadata::log::MetadataLog`], the operator's front sees [`Status`] and [`MembershipError`].
//!
//! The life of a node is [`RaftNode::open`], mounting [`service`] on the gRPC front, [`RaftNode::join`], and
//! [`RaftNode::shutdown`].

mod addresses;
mod archive;
mod backup;
mod barrier;
mod bootstrap;
mod catch_up;
mod clock_skew;
mod divergence;
mod durability;
mod duties;
mod error;
mod facts;
mod feature_level;
mod forward;
mod incarnation;
mod leadership;
mod log_size;
mod log_store;
mod membership;
mod network;
mod node;
mod observe;
mod obstacle;
mod old_copy;
mod options;
mod peer_claims;
mod quorum;
mod recent_tags;
mod recovery;
mod removal;
mod restore;
mod snapshot;
mod stall;
mod standing;
mod startup;
mod state_machine;
mod status;
mod strangers;
mod types;
mod voters;

#[cfg(test)]
mod tests;

pub use backup::{StatePart, export_backup};
pub use error::{MembershipError, RestoreError, StartError};
pub use network::server::{Service, service};
pub use network::streams::Admission;
pub use node::RaftNode;
pub use obstacle::DutyObstacle;
pub use options::{Formation, MAX_ENTRY_BYTES, MAX_MESSAGE_BYTES, Member, RaftOptions};
pub use recovery::{stored_voters, take_over};
pub use removal::{DrainStatus, GivenUp, RemoveOptions};
pub use restore::{FROM_BUCKET, IncomingState};
pub use status::{MemberStatus, Role, Status};
pub use strangers::Stranger;
