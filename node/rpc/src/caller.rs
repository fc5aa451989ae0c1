//! Who makes a call, and their conditions on its plan.

use admin::{Principal, Review, Reviewed};
use tonic::{Request, Status};
use trust::Bearer;

/// An extension of every call that comes through the registry's port or through `Plans`.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    pub(crate) review: Review,
}

impl Caller {
    /// Without the extension, a call is an operator's if the guard has seen a certificate of the cluster.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Caller, Status> {
        let extensions = request.extensions();
        let operator = || {
            extensions.get::<Bearer>().map(|_| Caller {
                principal: Principal::Operator,
                review: Review::default(),
            })
        };
        let caller = extensions.get().cloned().or_else(operator);
        caller.ok_or_else(|| Status::unauthenticated("the caller is unknown"))
    }
}

/// The service for this call, the caller and the message.
pub(crate) fn open<S: Reviewed, T>(
    service: &S,
    request: Request<T>,
) -> Result<(S, Principal, T), Status> {
    let Caller { principal, review } = Caller::of(&request)?;
    Ok((service.reviewed(&review), principal, request.into_inner()))
}
