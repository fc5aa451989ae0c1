//! Converts the results of services to gRPC responses.

use admin::{Change, Principal};
use proto::admin::AccessChange;
use tonic::{Response, Status};

use crate::status::of_admin;

/// The principal for the methods that only operators can call.
pub(crate) const OPERATOR: &Principal = &Principal::Operator;

/// The outcome of a unary call.
pub type Reply<T> = Result<Response<T>, Status>;

pub(crate) fn changed(outcome: admin::Result<Change>) -> Reply<AccessChange> {
    reply(outcome.map(Into::into))
}

/// Converts a service's result to a gRPC response, mapping errors with [`of_admin`].
pub fn reply<T>(outcome: admin::Result<T>) -> Reply<T> {
    outcome.map(Response::new).map_err(of_admin)
}
