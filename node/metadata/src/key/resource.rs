//! Keys of resources and events.

use super::{Table, Writer};

/// Returns the key of a resource in [`Table::Resource`]. It is also the scan prefix for all names that start with
/// `name`.
pub fn resource(kind: &str, name: &str) -> Vec<u8> {
    Writer::new(Table::Resource).counted_text(kind).text(name).0
}

/// Returns the key of an event in [`Table::Event`].
pub fn event(sequence: u64) -> Vec<u8> {
    Writer::new(Table::Event).number(sequence).0
}
