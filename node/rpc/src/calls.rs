//! Looks up in [`proto::operations`] which gRPC methods support plans, and which are open to logged-in users.

use admin::Principal;
use proto::operations::Operation;
use tonic::Status;

pub(crate) fn is_planned(call: &str) -> bool {
    Operation::of_call(call).is_some_and(Operation::has_plan)
}

/// Fails unless the principal is an operator or the method is open to logged-in users.
pub(crate) fn admit(principal: &Principal, call: &str) -> Result<(), Status> {
    if matches!(principal, Principal::Operator)
        || Operation::of_call(call).is_some_and(Operation::is_open)
    {
        return Ok(());
    }
    Err(Status::permission_denied(proto::OPERATORS_ONLY))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proto::operations::OPERATIONS;

    /// Each call of the schema, and whether it streams.
    fn declared() -> BTreeMap<String, bool> {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/admin/v1");
        let mut calls = BTreeMap::new();
        for file in std::fs::read_dir(directory).unwrap() {
            let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
            let mut service = "";
            for line in text.lines() {
                let words = Vec::from_iter(line.trim().split([' ', '(']));
                match words[..] {
                    ["service", name, ..] => service = name,
                    ["rpc", name, ..] => {
                        calls.insert(format!("{service}/{name}"), words.contains(&"stream"));
                    }
                    _ => {}
                }
            }
        }
        calls
    }

    #[test]
    fn the_table_of_operations_has_every_call_once() {
        let mut unlisted = declared();
        for one in OPERATIONS {
            let Some(streams) = unlisted.remove(one.call) else {
                panic!("{} does not exist, or is listed twice", one.call);
            };
            let needs_unary = one.is_open() || one.has_plan();
            assert!(!(streams && needs_unary), "{} must be unary", one.call);
        }
        assert!(unlisted.is_empty(), "not in the table: {unlisted:?}");
    }
}
