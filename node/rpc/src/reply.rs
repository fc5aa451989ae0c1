//! From a service's outcome to a gRPC reply.

use admin::{Change, Principal};
use proto::admin::AccessChange;
use tonic::{Response, Status};

use crate::status::of_admin;

/// For the calls that are closed to logins.
pub(crate) const OPERATOR: &Principal = &Principal::Operator;

/// The outcome of a unary call.
pub type Reply<T> = Result<Response<T>, Status>;

pub(crate) fn changed(outcome: admin::Result<Change>) -> Reply<AccessChange> {
    reply(outcome.map(Into::into))
}

/// Maps the error by [`of_admin`].
pub fn reply<T>(outcome: admin::Result<T>) -> Reply<T> {
    outcome.map(Response::new).map_err(of_admin)
}
