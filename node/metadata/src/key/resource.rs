//! Keys of resources and events.

use super::{Table, Writer};

/// [`Table::Resource`]; also the prefix of all names that start with `name`.
pub fn resource(kind: &str, name: &str) -> Vec<u8> {
    Writer::new(Table::Resource).counted_text(kind).text(name).0
}

/// [`Table::Event`].
pub fn event(sequence: u64) -> Vec<u8> {
    Writer::new(Table::Event).number(sequence).0
}
