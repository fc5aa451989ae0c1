//! Asks the policies about every manifest that is about to be served.

use access::Role;
use http::Method;
use http::header::USER_AGENT;
use mirror::MirrorError;
use mirror::cache::Target;
use oci::{Digest, ErrorCode, Reference, RepositoryName};
use policy::{Pull, Requester};
use registry::Freshness;
use responses::HttpError;

use super::request::Head;
use super::{Front, headers};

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
        let is = |subject: &str| session.is_some_and(|session| session.is(subject));
        let requester = || Requester {
            is: &is,
            is_head,
            claims_to_sign: is_signer && may_push(),
            reference,
        };
        let pull = Pull {
            repository,
            digest,
            upstream,
        };
        let mut outcome = policies.admit_for(&pull, requester()).await;
        // Its signature or its report may just have been pushed through another node.
        if matches!(outcome, Err(MirrorError::Denied(_)))
            && head.caller.seen.lag().is_some()
            && self.catch_up(head, Freshness::Configured).await
        {
            outcome = policies.admit_for(&pull, requester()).await;
        }
        let reason = match outcome {
            Err(MirrorError::Denied(reason)) => reason,
            outcome => {
                return outcome
                    .map_err(|error| HttpError::of_upstream(error, ErrorCode::ManifestUnknown));
            }
        };
        let scoped_for = |role| session.filter(|session| session.is_scoped_for(repository, role));
        // Helm and `oras cp` push by digest, and read the manifest back to tag it.
        if let Some(pusher) =
            scoped_for(Role::Create).filter(|_| !is_head && reference.tag().is_none())
            && policies.was_just_pushed(&pull, pusher.principal())?
        {
            return Ok(());
        }
        // Before a delete, oras looks with a token for pulls only, and would take 404 for done.
        let may_be_deleting = scoped_for(Role::Maintain).is_some()
            || (agent.starts_with(ATTACHER)
                && scoped_for(Role::Pull).is_some()
                && scoped_for(Role::Create).is_none());
        // A push gives up after 403 here, and after 200 a runtime starts its cached copy.
        let (status, code) = if is_head && may_push() && !may_be_deleting {
            (http::StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown)
        } else {
            (http::StatusCode::FORBIDDEN, ErrorCode::Denied)
        };
        Err(HttpError::new(status, code, &reason).with_refusal(reason))
    }
}
