//! Identifies the caller of a gRPC request, and carries their review options, such as dry run.

use admin::{Principal, Review, Reviewed};
use tonic::{Request, Status};
use trust::Bearer;

/// The caller of a request. It is attached as an extension to every request that arrives on the registry's HTTP port or
/// through the `Plans` service.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    pub(crate) review: Review,
}

impl Caller {
    /// Returns the caller of a request. If the request has no `Caller` extension but was authenticated with a cluster
    /// certificate, the caller is the operator. A request that has neither is rejected.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Caller, Status> {
        let extensions = request.extensions();
        let operator = || {
            extensions.get::<Bearer>().map(|_| Caller {
                principal: Principal::Operator,
                review: Review::new(admin::ReviewOptions::default()),
            })
        };
        let caller = extensions.get().cloned().or_else(operator);
        caller.ok_or_else(|| Status::unauthenticated("the caller is not authenticated"))
    }
}

/// Unpacks a request. Returns the service configured with the caller's review options, the caller's principal, and the
/// request message.
pub(crate) fn open<S: Reviewed, T>(
    service: &S,
    request: Request<T>,
) -> Result<(S, Principal, T), Status> {
    let Caller { principal, review } = Caller::of(&request)?;
    Ok((service.reviewed(&review), principal, request.into_inner()))
}
