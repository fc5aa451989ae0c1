//! What a node needs from its machine and its operating system: addresses, credentials, memory, descriptors, signals
//! and volumes.

pub(crate) mod address;
pub(crate) mod certificates;
pub mod credentials;
pub(crate) mod descriptors;
pub(crate) mod expiry;
pub mod hangup;
pub(crate) mod local_socket;
pub mod memory;
pub mod sandbox;
pub(crate) mod volume;
