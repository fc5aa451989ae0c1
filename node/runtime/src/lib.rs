//! Tasks, time, and the instruments that every layer records metrics and spans with.
//!
//! Promises: a task that was spawned through a [`Shutdown`] is either finished when the door closes or named in
//! the log; every wait between two tries of the same thing is jittered and bounded; a test can hold the clock
//! still.
//!
//! This crate must not know: what the tasks do, the OCI vocabulary, the wire schema, or any other crate of the
//! workspace.

mod backlog;
mod backoff;
mod blocking;
mod changes;
mod clients;
mod clock;
mod dry_run;
mod grid;
mod holdoff;
mod job;
mod live;
mod memory;
pub mod metrics;
pub mod offload;
mod pacer;
mod request_scope;
mod shutdown;
mod signals;
mod supervise;
mod task;
mod time;
pub mod trace;
mod turns;
mod waits;

pub use backlog::Backlog;
pub use backoff::Backoff;
#[cfg(feature = "simulation")]
pub use blocking::inline::block_inline;
pub use blocking::{blocking, blocking_channel, blocking_send};
pub use changes::Changes;
pub use clients::{Clients, Visit};
pub use clock::{Clock, ManualClock};
pub use dry_run::DryRun;
pub use holdoff::Holdoff;
pub use job::{Job, JobProgress, JobStatus, Jobs};
pub use live::Live;
pub use memory::MemoryLimit;
pub use pacer::Pacer;
pub use request_scope::{REQUEST_ID_HEADER, RequestScope};
pub use shutdown::{Shutdown, StillInside};
pub use signals::interruption;
pub use supervise::{supervise, try_supervise};
pub use task::{Task, detached};
pub use time::{Age, now};
pub use turns::Turns;
pub use waits::{Awaited, Wait, Waits};
