//! Checks each manifest against the scan and signature policies before it is served.

use access::{Role, Session};
use http::header::USER_AGENT;
use http::{Method, StatusCode};
use mirror::cache::Target;
use oci::{Digest, ErrorCode, MediaType, Reference, RepositoryName, Tag};
use policy::{Action, Login, ManifestRequest, PolicyError, Pull};
use registry::Freshness;
use responses::HttpError;

use super::request::Head;
use super::{Front, headers};

struct Rights<'a>(&'a Session, &'a RepositoryName);

impl Login for Rights<'_> {
    fn principal(&self) -> &str {
        self.0.principal()
    }

    fn is(&self, subject: &str) -> bool {
        self.0.is(subject)
    }

    fn may_push(&self) -> bool {
        self.0.is_granted(self.1, Role::Create)
    }

    fn is_scoped_for(&self, action: Action) -> bool {
        let role = match action {
            Action::Pull => Role::Pull,
            Action::Push => Role::Create,
            Action::Delete => Role::Maintain,
        };
        self.0.is_scoped_for(self.1, role)
    }
}

impl Front {
    /// Refuses a push after which the pull rules would keep readers from an image's signatures.
    pub(super) async fn admit_attachment(
        &self,
        head: &Head,
        (repository, reference, tags): (&RepositoryName, &Reference, &[Tag]),
        is_create_only: bool,
        manifest: (Option<&MediaType>, &[u8]),
    ) -> Result<(), HttpError> {
        let mut tags = tags.iter().chain(reference.tag());
        let tag = tags.find(|tag| tag.attachment().is_some() && !head.caller.may_delete);
        let Some((policies, tag)) = self.policies.get().zip(tag) else {
            return Ok(());
        };
        self.registry
            .refresh(&head.caller, Freshness::Current)
            .await?;
        let checked = policies.require_attachment((repository, tag), is_create_only, manifest);
        let checked = Box::pin(checked).await;
        checked.map_err(|error| HttpError::of_upstream(error, ErrorCode::ManifestBlobUnknown))
    }

    pub(super) async fn admit_pull(
        &self,
        head: &Head,
        repository: &RepositoryName,
        (reference, digest): (&Reference, Digest),
        upstream: Option<&Target>,
    ) -> Result<(), HttpError> {
        self.registry.note_pull(repository, digest);
        let Some(policies) = self.policies.get() else {
            return Ok(());
        };
        let rights = head
            .session
            .as_ref()
            .map(|session| Rights(session, repository));
        let request = ManifestRequest {
            login: rights.as_ref().map(|rights| rights as _),
            user_agent: headers::text(&head.parts.headers, USER_AGENT).unwrap_or_default(),
            is_head: head.parts.method == Method::HEAD,
            is_sync: [mirror::headers::PURPOSE, mirror::headers::STORED]
                .iter()
                .any(|name| head.parts.headers.contains_key(*name)),
            reference,
        };
        let pull = Pull {
            repository,
            digest,
            upstream,
        };
        let mut outcome = policies.admit_request(&pull, request).await;
        // If this node may be lagging, catch up and check again. The image's signature or scan report may just have
        // been pushed through another node.
        if matches!(
            outcome,
            Err(PolicyError::Denied(_) | PolicyError::Hidden(_))
        ) && head.caller.seen.lag().is_some()
            && self.catch_up(head, Freshness::Configured).await
        {
            outcome = policies.admit_request(&pull, request).await;
        }
        let refuse = |status, code, reason: String| {
            HttpError::new(status, code, &reason).with_refusal(reason)
        };
        outcome.map_err(|error| match error {
            PolicyError::Denied(reason) => refuse(StatusCode::FORBIDDEN, ErrorCode::Denied, reason),
            PolicyError::Hidden(reason) => {
                refuse(StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown, reason)
            }
            PolicyError::Unreadable(error) => {
                HttpError::of_upstream(error, ErrorCode::ManifestUnknown)
            }
        })
    }
}
