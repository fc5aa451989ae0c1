//! The replicated state machine, pure.
//!
//! Everything the cluster agrees on is one ordered map of bytes. A [`command::Command`], stamped into an
//! [`entry::Entry`] by the node that proposes it, is applied to that map in log order by every node alike.
//!
//! | what | where |
//! |---|---|
//! | commands, entries, answers | [`command`], [`entry`], [`response`] |
//! | the map: reading, pending writes | [`view`], [`changes`], [`floors`], [`set_tags`] |
//! | its keys and values | [`key`], [`record`] |
//! | what a node says of itself, and what autopilot notes of it | [`profile`], [`managed`] |
//! | where copies belong | [`placement`], [`pattern`] |
//! | what the loss of a region or zone would do | [`survival`], [`connectivity`] |
//! | what members of several versions may use | [`feature_level`] |
//! | users, grants and other settings; the audit log | [`resource`], [`event`] |
//! | immutable tags, quotas and other rules by repository | [`policy`] |
//! | what keeps an image; what a trial has changed | [`keep`], [`difference`] |
//! | commands at work | [`apply`] |
//! | questions services ask | [`query`], [`age`] |
//! | bytes on disk and on the wire | [`codec`] |
//! | what a backup keeps of it; the clusters of one registry | [`backup`], [`lineage`], [`former_members`] |
//! | what must always hold | [`invariants`], [`fingerprint`], [`history`] |
//! | the seam to consensus | [`log`]; in memory for tests: [`memory`] |
//! | random commands for tests, with the feature `testing` | `testing` |
//! | deliberate bugs for the simulator, with the feature `simulation` | `mutant` |
//!
//! **Promises**: the same entries give the same bytes on every node, whether applied one by one, in batches, or
//! twice. A rejected command changes nothing but the memory of its answer. State that cannot be decoded, and
//! commands this binary does not know, are errors that stop the node, never skipped.
//!
//! **Must not know** a clock, randomness, threads, an async runtime, the network, a database, or the content of
//! a manifest: the proposer parses, `apply` never does.

pub mod age;
pub mod apply;
pub mod backup;
pub mod bucket;
pub mod cached;
pub mod changes;
pub mod codec;
pub mod command;
pub mod connectivity;
pub mod difference;
pub mod edges;
pub mod entry;
pub mod event;
pub mod feature_level;
pub mod figures;
pub mod fill;
pub mod fingerprint;
pub mod floors;
pub mod former_members;
pub mod history;
pub mod ids;
pub mod imageset;
pub mod invariants;
pub mod keep;
pub mod key;
pub mod kinds;
pub mod lineage;
pub mod log;
mod lookups;
pub mod maintenance;
pub mod managed;
pub mod memory;
#[doc(hidden)]
pub mod mutant;
pub mod pattern;
pub mod placement;
pub mod policy;
pub mod profile;
pub mod pullers;
pub mod pulls;
pub mod query;
pub mod record;
pub mod resource;
pub mod response;
mod scan;
pub mod set_tags;
pub mod survival;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod view;
