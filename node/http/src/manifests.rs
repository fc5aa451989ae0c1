//! Manifests and tags: pull, push, delete (spec end-3, end-7, end-9), and conditional writes.

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH, LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderValue, StatusCode, response};
use http_body_util::BodyExt as _;
use metadata::command::Precondition;
use metadata::mutant::Mutant;
use mirror::cache::Target;
use oci::{Digest, ErrorCode, MediaType, Reference, RepositoryName, Tag};
use registry::error::RegistryError;
use registry::{ManifestInfo, Reservation, SMALL_BODY_BYTES, Seen};
use responses::HttpError;

use super::Front;
use super::blobs::{NOSNIFF, accepted, finish, not_modified};
use super::headers::{
    DOCKER_CONTENT_DIGEST, EntityTags, OCI_SUBJECT, OCI_TAG, manifest_path, value, with_digest,
    with_revision,
};
use super::location::Locations;
use super::request::Head;

/// What a write demands of the tag. `If-Match` and `If-None-Match` together have no use here and are refused, as
/// is `If-None-Match` with a digest: silently ignoring a condition would break the promise it asks for.
fn precondition(headers: &HeaderMap) -> Result<Precondition, HttpError> {
    match (
        EntityTags::read(headers, &IF_MATCH),
        EntityTags::read(headers, &IF_NONE_MATCH),
    ) {
        (None, None) => Ok(Precondition::None),
        (Some(EntityTags::Any), None) => Ok(Precondition::Exists),
        (Some(EntityTags::Digests(digests)), None) => Ok(Precondition::Matches(digests)),
        (None, Some(EntityTags::Any)) => Ok(Precondition::Absent),
        (None, Some(EntityTags::Digests(_))) => {
            unusable("If-None-Match must be * in a write request")
        }
        (Some(_), Some(_)) => unusable("If-Match and If-None-Match cannot be combined"),
    }
}

fn unusable<T>(message: &str) -> Result<T, HttpError> {
    let bad = StatusCode::BAD_REQUEST;
    Err(HttpError::new(bad, ErrorCode::Unsupported, message))
}

/// Content under its digest has nothing to compare with but the digest itself.
fn condition_on_digest(headers: &HeaderMap, digest: &Digest) -> Result<(), HttpError> {
    if headers.contains_key(IF_NONE_MATCH) {
        return unusable("If-None-Match requires a tag in the request");
    }
    match EntityTags::read(headers, &IF_MATCH) {
        Some(tags) if !tags.matches(digest) => Err(RegistryError::PreconditionFailed {
            current: Some(*digest),
        }
        .into()),
        _ => Ok(()),
    }
}

fn manifest_headers(status: StatusCode, found: &Seen<ManifestInfo>) -> response::Builder {
    let info = &found.value;
    let builder = super::headers::response(status)
        .header(CONTENT_TYPE, value(info.media_type.as_str()))
        .header(X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    with_revision(with_digest(builder, &info.digest), found.revision)
}

/// Without `body`, the response to a HEAD.
fn respond(
    head: &Head,
    found: &Seen<ManifestInfo>,
    body: Option<Bytes>,
) -> Result<Response, HttpError> {
    if not_modified(head, &found.value.digest) {
        return finish(
            manifest_headers(StatusCode::NOT_MODIFIED, found),
            Body::empty(),
        );
    }
    let builder = manifest_headers(StatusCode::OK, found);
    match body {
        Some(body) => finish(builder, Body::from(body)),
        None => finish(
            builder.header(CONTENT_LENGTH, found.value.size_bytes),
            Body::empty(),
        ),
    }
}

impl Front {
    pub(super) async fn get_manifest(
        &self,
        head: &Head,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Response, HttpError> {
        let found = self
            .registry
            .manifest(&head.caller, repository, reference)
            .await
            .map_err(|error| self.explain_absence(error, repository, reference))?;
        let (info, body) = found.value;
        let info = Seen {
            revision: found.revision,
            value: info,
        };
        self.send_manifest(head, (repository, reference), None, info, Some(body))
            .await
    }

    /// Responds if the pull rules allow it. Without `body`, to a HEAD.
    pub(super) async fn send_manifest(
        &self,
        head: &Head,
        (repository, reference): (&RepositoryName, &Reference),
        upstream: Option<&Target>,
        found: Seen<ManifestInfo>,
        body: Option<Bytes>,
    ) -> Result<Response, HttpError> {
        // First, because the current image's signature may not have arrived either.
        if self.registry.is_cut_off() {
            let current = (found.value.digest, body.is_some());
            let former = self.send_former(head, (repository, reference), upstream, current);
            if let Some(response) = Box::pin(former).await? {
                return Ok(response);
            }
        }
        self.admit_pull(head, repository, (reference, found.value.digest), upstream)
            .await?;
        respond(head, &found, body)
    }

    /// The earlier image of a tag whose current one has not reached this edge, if the pull rules allow it.
    async fn send_former(
        &self,
        head: &Head,
        (repository, reference): (&RepositoryName, &Reference),
        upstream: Option<&Target>,
        (current, with_body): (Digest, bool),
    ) -> Result<Option<Response>, HttpError> {
        let (registry, caller) = (&self.registry, &head.caller);
        let Some(tag) = reference.tag() else {
            return Ok(None);
        };
        let Some((former, lag)) = registry
            .former_image(caller, repository, tag, current)
            .await?
        else {
            return Ok(None);
        };
        let admitted = self.admit_pull(head, repository, (reference, former.value), upstream);
        if admitted.await.is_err() {
            return Ok(None);
        }
        let by_digest = Reference::Digest(former.value);
        let (info, body) = registry
            .manifest(caller, repository, &by_digest)
            .await?
            .value;
        caller.seen.note_lag(lag);
        let former = Seen {
            revision: former.revision,
            value: info,
        };
        let mut response = respond(head, &former, with_body.then_some(body))?;
        let warning =
            format!("110 - \"the tag has moved to {current}, which has not reached this edge\"");
        response
            .headers_mut()
            .insert(http::header::WARNING, value(&warning));
        Ok(Some(response))
    }

    fn explain_absence(
        &self,
        error: RegistryError,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> HttpError {
        let absent = reference
            .digest()
            .filter(|_| matches!(error, RegistryError::ManifestUnknown { .. }));
        match absent.and_then(|digest| self.registry.listed_platform(repository, digest)) {
            Some(platform) => HttpError::from(error).because(&format!(
                "the platform {:.64} was left out when this image was copied here, or was deleted",
                platform.to_string().escape_debug().to_string()
            )),
            None => error.into(),
        }
    }

    pub(super) async fn head_manifest(
        &self,
        head: &Head,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Response, HttpError> {
        let found = self
            .registry
            .manifest_info(&head.caller, repository, reference)
            .await?;
        self.hide_broken_from_pushers(head, repository, (reference, &found.value.digest))
            .await?;
        let mut response = self
            .send_manifest(head, (repository, reference), None, found, None)
            .await?;
        let image = reference.tag().map(|tag| (repository, tag));
        self.reply_to_sync(head, image, response.headers_mut());
        Ok(response)
    }

    pub(super) async fn put_manifest(
        &self,
        head: &mut Head,
        repository: &RepositoryName,
        reference: &Reference,
        tags: Vec<Tag>,
        body: &mut Body,
    ) -> Result<Response, HttpError> {
        let mut precondition = precondition(&head.parts.headers)?;
        if precondition != Precondition::None && reference.tag().is_none() && tags.is_empty() {
            return unusable("If-Match and If-None-Match require a tag in the request");
        }
        let content_type = match head.parts.headers.get(CONTENT_TYPE) {
            None => None,
            Some(text) => Some(MediaType::parse(text.to_str().unwrap_or("?"))?),
        };
        let limit_bytes = self.registry.manifest_max_bytes();
        if head
            .content_length()
            .is_some_and(|length| length > limit_bytes)
        {
            return Err(RegistryError::ManifestTooLarge { limit_bytes }.into());
        }
        let bytes = self.collect_manifest(head, body).await?;
        // The client's time to send it is not the cluster's to store it.
        head.caller.deadline = runtime::now() + self.options.request_deadline;
        let is_create_only = !self.admit_again(head, repository).await?;
        if is_create_only {
            precondition = Precondition::CreateOnly(Box::new(precondition));
        }
        let pushed = (repository, reference, &tags[..]);
        let manifest = (content_type.as_ref(), &bytes[..]);
        (self.admit_attachment(head, pushed, is_create_only, manifest)).await?;
        let time = head.parts.headers.get(registry::content::TAG_TIME_HEADER);
        head.caller.source_time = time.map(|time| {
            metadata::ids::Timestamp(time.to_str().unwrap_or_default().parse().unwrap_or(0))
        });
        self.note_host(head);
        let put = self
            .registry
            .put_manifest(
                &head.caller,
                repository,
                reference,
                tags,
                content_type.as_ref(),
                bytes,
                precondition,
            )
            .await;
        if put.is_err() && Mutant::FailedManifestAcknowledged.is_on() {
            let created = http::Response::builder().status(StatusCode::CREATED);
            return finish(created, Body::empty());
        }
        let put = put?;
        let digest = &put.value.digest;
        let mut builder = http::Response::builder()
            .status(StatusCode::CREATED)
            .header(LOCATION, value(&manifest_path(repository, digest)))
            .header(DOCKER_CONTENT_DIGEST, value(&digest.to_string()))
            .header(CONTENT_LENGTH, HeaderValue::from(0));
        if let Some(subject) = &put.value.subject {
            builder = builder.header(OCI_SUBJECT, value(&subject.to_string()));
        }
        for tag in &put.value.tags {
            builder = builder.header(OCI_TAG, value(tag.as_str()));
        }
        finish(with_revision(builder, put.revision), Body::empty())
    }

    /// Records the host that the client used, for the event of its push, unless the registry has a configured URL.
    fn note_host(&self, head: &mut Head) {
        if !matches!(self.options.locations, Locations::External(_)) {
            let origin = Locations::OfRequest.origin(&head.parts).unwrap_or_default();
            let (_, host) = origin.split_once("://").unwrap_or_default();
            host.clone_into(&mut head.caller.host);
        }
    }

    /// The whole body, within the memory budget.
    async fn collect_manifest(&self, head: &Head, body: &mut Body) -> Result<Bytes, RegistryError> {
        let limit_bytes = self.registry.manifest_max_bytes();
        let most_bytes = usize::try_from(head.content_length().unwrap_or(limit_bytes));
        let most_bytes = most_bytes.unwrap_or(usize::MAX);
        let (mut bytes, mut reservation) = (Vec::new(), Reservation::default());
        // A large body waits unread, so that its connection buffers nothing meanwhile.
        let mut size_bytes = head.content_length().map_or(0, |_| most_bytes);
        if size_bytes <= SMALL_BODY_BYTES {
            size_bytes = 0;
        }
        let mut data = Bytes::new();
        loop {
            let deadline = runtime::now() + self.options.request_deadline;
            let memory = self.registry.memory();
            memory
                .grow(&mut reservation, size_bytes, most_bytes, deadline)
                .await?;
            if size_bytes > SMALL_BODY_BYTES {
                bytes.reserve_exact(most_bytes.saturating_sub(bytes.len()));
            }
            bytes.extend_from_slice(&data);
            data = match tokio::time::timeout(self.options.body_idle, body.frame()).await {
                Ok(None) => return Ok(reservation.attach(bytes.into())),
                Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
                Ok(Some(Err(_))) | Err(_) => return Err(RegistryError::BodyInterrupted),
            };
            size_bytes = bytes.len() + data.len();
            if size_bytes as u64 > limit_bytes {
                return Err(RegistryError::ManifestTooLarge { limit_bytes });
            }
        }
    }

    pub(super) async fn delete_manifest(
        &self,
        head: &Head,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Response, HttpError> {
        let keeper = self.registry.keeper(repository, reference)?;
        let done = match reference {
            Reference::Digest(digest) => {
                condition_on_digest(&head.parts.headers, digest)?;
                self.registry
                    .delete_manifest(&head.caller, repository, digest)
                    .await?
            }
            Reference::Tag(tag) => {
                let precondition = precondition(&head.parts.headers)?;
                self.registry
                    .delete_tag(&head.caller, repository, tag, precondition)
                    .await?
            }
        };
        let mut response = accepted(done.revision)?;
        if let Some(set) = keeper {
            response.headers_mut().insert(
                http::header::WARNING,
                super::headers::value(&format!("299 - \"the image set {set} names this image\"")),
            );
        }
        Ok(response)
    }
}
