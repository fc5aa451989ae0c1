//! Asks the policies about every manifest that is about to be served.

use access::Role;
use http::Method;
use http::header::USER_AGENT;
use mirror::MirrorError;
use mirror::cache::Target;
use oci::{Digest, ErrorCode, Reference, RepositoryName};
use policy::{Pull, Requester};

use super::error::HttpError;
use super::request::Head;
use super::{Front, headers, upstream};

const SIGNERS: [&str; 2] = ["cosign", "notation"];
/// It needs only a HEAD of the image that it attaches to.
const ATTACHER: &str = "oras";

impl Front {
    pub(super) async fn admit_pull(
        &self,
        head: &Head,
        repository: &RepositoryName,
        (reference, digest): (&Reference, Digest),
        upstream: Option<&Target>,
    ) -> Result<(), HttpError> {
        let Some(policies) = self.policies.get() else {
            return Ok(());
        };
        let (session, is_head) = (head.session.as_ref(), head.parts.method == Method::HEAD);
        // Clients that push read with a token for pulls only.
        let may_push =
            || session.is_none_or(|session| session.is_granted(repository, Role::Create));
        let agent = headers::text(&head.parts.headers, USER_AGENT).unwrap_or_default();
        let is_signer = SIGNERS.iter().any(|signer| agent.starts_with(signer))
            || (is_head && agent.starts_with(ATTACHER));
        let requester = Requester {
            is: &|subject| session.is_some_and(|session| session.is(subject)),
            claims_to_sign: is_signer && may_push(),
            reference,
        };
        let pull = Pull {
            repository,
            digest,
            upstream,
        };
        policies
            .admit_for(&pull, requester)
            .await
            .map_err(|error| match error {
                // A push gives up after 403 here, and after 200 a runtime starts its cached copy.
                MirrorError::Denied(reason) if is_head && may_push() => HttpError::new(
                    http::StatusCode::NOT_FOUND,
                    ErrorCode::ManifestUnknown,
                    &reason,
                )
                .with_refusal(reason),
                MirrorError::Denied(reason) => {
                    HttpError::new(http::StatusCode::FORBIDDEN, ErrorCode::Denied, &reason)
                        .with_refusal(reason)
                }
                error => upstream::refusal(error, ErrorCode::ManifestUnknown),
            })
    }
}
