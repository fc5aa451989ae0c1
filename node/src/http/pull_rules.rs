//! Asks the policies about every manifest that is about to be served.

use access::Role;
use http::Method;
use http::header::USER_AGENT;
use mirror::cache::Target;
use oci::{Digest, ErrorCode, RepositoryName};
use policy::Pull;

use super::error::HttpError;
use super::request::Head;
use super::{Front, headers, upstream};

const SIGNERS: [&str; 2] = ["cosign", "notation"];

impl Front {
    pub(super) async fn admit_pull(
        &self,
        head: &Head,
        repository: &RepositoryName,
        digest: Digest,
        upstream: Option<&Target>,
    ) -> Result<(), HttpError> {
        let Some(policies) = self.policies.get() else {
            return Ok(());
        };
        let Err(refusal) = policies
            .admit(&Pull {
                repository,
                digest,
                upstream,
            })
            .await
        else {
            return Ok(());
        };
        // A push asks whether the manifest is there, and a signer reads it, both with a token for pulls only.
        let agent = headers::text(&head.parts.headers, USER_AGENT).unwrap_or_default();
        let is_no_pull = head.parts.method == Method::HEAD
            || SIGNERS.iter().any(|signer| agent.starts_with(signer));
        if is_no_pull
            && head
                .session
                .as_ref()
                .is_none_or(|session| session.is_granted(repository, Role::Create))
        {
            return Ok(());
        }
        Err(upstream::refusal(refusal, ErrorCode::ManifestUnknown))
    }
}
