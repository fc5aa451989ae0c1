//! The table of unary administrative calls. gRPC, gRPC-Web and `Plans/Run` all run their calls through it, and it checks
//! the role that [`proto::operations`] lists for each call, so that a handler cannot forget to.

use std::collections::HashMap;
use std::sync::Arc;

use admin::Principal;
use bytes::Bytes;
use proto::operations::{Operation, Role};
use proto::servers::{Encoded, Handlers, Outcome};
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Status};

use crate::caller::Caller;
use crate::reply::Reply;
use crate::status::of_admin;

/// The handlers of a node's unary administrative calls, by the name of the call.
#[derive(Clone)]
pub struct Calls(Arc<HashMap<&'static str, Handlers>>);

impl Calls {
    pub(crate) fn of(services: &[Handlers]) -> Calls {
        let rows = services.iter().flat_map(|handlers| {
            let calls = handlers.calls.iter();
            calls.map(move |call| (*call, handlers.clone()))
        });
        Calls(Arc::new(rows.collect()))
    }

    /// Returns the names of all calls, such as `Content/DeleteTag`.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }

    /// Runs a call if its caller has the call's role.
    pub(crate) async fn run(&self, call: &str, request: Request<Bytes>) -> Reply<Bytes> {
        admit(&Caller::of(&request)?.principal, call)?;
        let row = self.0.get_key_value(call);
        let (call, handlers) = row.ok_or_else(|| Status::unimplemented(""))?;
        handlers.run(call, request).await
    }

    /// Serves a gRPC request for `call`.
    pub async fn serve(
        self,
        call: &'static str,
        request: http::Request<Body>,
    ) -> http::Response<Body> {
        let handler = move |request| -> Outcome {
            let calls = self.clone();
            Box::pin(async move { calls.run(call, request).await })
        };
        unary(Box::new(handler), request).await
    }
}

/// Reads the one message of a gRPC request, passes it to `handler`, and frames the reply. The handler is boxed so that
/// tonic's framing code is compiled only once.
pub(crate) async fn unary(
    handler: Box<dyn Fn(Request<Bytes>) -> Outcome + Send + Sync>,
    request: http::Request<Body>,
) -> http::Response<Body> {
    let service = tower::service_fn(handler);
    Grpc::new(Encoded).unary(service, request).await
}

/// Fails unless the principal has the role that the call requires. A call that is not listed is for operators only.
pub(crate) fn admit(principal: &Principal, call: &str) -> Result<(), Status> {
    let role = Operation::of_call(call).map_or(Role::Operator, |one| one.role);
    principal.require_call(role).map_err(of_admin)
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
