//! Serves pulls from an upstream registry through the pull-through cache.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE, WARNING};
use http::{HeaderValue, Method, StatusCode};
use mirror::cache::{
    BlobRequest, Cache, Content, Place, Presence, PullError, TagFreshness, Target,
};
use oci::{Digest, ErrorCode, Page, Reference, RepositoryName, Route, Tag, media_type};
use registry::content::ContentError;
use registry::{Freshness, Seen};
use responses::HttpError;
use serde_json::json;

use super::Front;
use super::blobs::{blob_headers, describe, finish, wanted};
use super::headers::{ARGOSY_CACHE, OCI_FILTERS_APPLIED};
use super::lists::{json_response, with_link};
use super::request::Head;

const STALE_WARNING: &str = "110 - \"the upstream is unavailable, so the tag may be out of date\"";

const PARTIAL_WARNING: &str =
    "110 - \"the upstream is unavailable, so only the cached entries are listed\"";

fn partial(mut response: Response) -> Response {
    let warning = HeaderValue::from_static(PARTIAL_WARNING);
    response.headers_mut().insert(WARNING, warning);
    response
}

fn failure(error: PullError) -> HttpError {
    match error {
        PullError::Registry(error) => error.into(),
        PullError::Upstream(error) => HttpError::of_upstream(error, ErrorCode::BlobUnknown),
    }
}

impl Front {
    pub(super) fn require_pushable(&self, route: &Route) -> Result<(), HttpError> {
        match (self.mirror.get(), route) {
            (
                Some(cache),
                Route::StartUpload { repository, .. } | Route::PutManifest { repository, .. },
            ) => Ok(cache.require_pushable(repository)?),
            _ => Ok(()),
        }
    }

    pub(super) async fn pull_through(
        &self,
        head: &mut Head,
        target: &Target,
        route: Route,
    ) -> Result<Response, HttpError> {
        let cache = self.mirror.get().ok_or(oci::RouteError::NotFound)?;
        match route {
            Route::GetManifest {
                repository,
                reference,
            }
            | Route::HeadManifest {
                repository,
                reference,
            } => {
                self.manifest_through(head, cache, target, (&repository, &reference))
                    .await
            }
            Route::GetBlob { digest, .. } => self.blob_through(head, cache, target, &digest).await,
            Route::HeadBlob { digest, .. } => {
                match cache
                    .presence(&head.caller, target, &digest)
                    .await
                    .map_err(failure)?
                {
                    Presence::Cached(found) => describe(head, &found),
                    Presence::Upstream(size_bytes) => {
                        arriving(head, &digest, size_bytes, Body::empty())
                    }
                }
            }
            Route::ListReferrers {
                digest,
                artifact_type,
                page,
                ..
            } => match cache.referrers(target, &digest).await? {
                Some(found) => self.referrer_list(found, artifact_type),
                None => self
                    .list_referrers(
                        head.renewed(self),
                        &target.local,
                        &digest,
                        artifact_type,
                        &page,
                    )
                    .await
                    .map(partial),
            },
            _ => Err(oci::RouteError::NotFound.into()),
        }
    }

    async fn blob_through(
        &self,
        head: &mut Head,
        cache: &Arc<Cache>,
        target: &Target,
        digest: &Digest,
    ) -> Result<Response, HttpError> {
        let ranges = |size_bytes| wanted(head, digest, size_bytes);
        let request = BlobRequest {
            digest,
            client: &self.client(head, digest),
            ranges: head.parts.headers.contains_key(RANGE).then_some(&ranges),
            timeout: self.options.request_deadline,
        };
        let content = cache.download(&head.caller, target, request).await;
        match content.map_err(failure)? {
            Content::Cached(download) => {
                self.send_blob(head.renewed(self), &target.local, digest, download)
                    .await
            }
            Content::Arriving(size_bytes, bytes) => {
                arriving(head, digest, size_bytes, Body::from_stream(bytes))
            }
            Content::ArrivingPart(range, size_bytes, bytes) => {
                let revision = head.caller.seen.revision().unwrap_or_default();
                let sent = format!("bytes {}-{}/{size_bytes}", range.start, range.end - 1);
                let builder = blob_headers(StatusCode::PARTIAL_CONTENT, digest, revision)
                    .header(CONTENT_RANGE, sent)
                    .header(CONTENT_LENGTH, range.end - range.start);
                finish(builder, Body::from_stream(bytes))
            }
        }
    }

    async fn manifest_through(
        &self,
        head: &mut Head,
        cache: &Arc<Cache>,
        target: &Target,
        (requested, reference): (&RepositoryName, &Reference),
    ) -> Result<Response, HttpError> {
        let is_head = head.parts.method == Method::HEAD;
        let found = cache.manifest_with_freshness(&head.caller, target, reference);
        // Do not hide upstream errors from another cluster's cache, because that cache would interpret a 404 as a
        // deleted tag.
        let hides_errors = target.is_default && !head.parts.headers.contains_key(ARGOSY_CACHE);
        let found = match found.await {
            // Docker Hub responds with "denied" for unknown repositories. Report "not found" instead, because clients
            // check for the manifest before their first push.
            Err(ContentError::Denied(_)) if hides_errors => {
                Err(ContentError::NotFound(format!("the manifest {reference}")))
            }
            // Helm, ORAS and crane send a manifest HEAD before a first push. Answer it locally, so that pushes work
            // while the default upstream is failing.
            Err(
                ContentError::Unavailable(_)
                | ContentError::RateLimited(_)
                | ContentError::Invalid(_),
            ) if is_head && hides_errors && self.may_create(head, requested) => {
                return self
                    .head_manifest(head.renewed(self), requested, reference)
                    .await;
            }
            found => found,
        };
        let (found, freshness) =
            found.map_err(|error| HttpError::of_upstream(error, ErrorCode::ManifestUnknown))?;
        let (info, body) = found.value;
        let found = Seen {
            revision: found.revision,
            value: info,
        };
        let body = (!is_head).then_some(body);
        let mut response = self
            .send_manifest(head, (&target.local, reference), Some(target), found, body)
            .await?;
        let mark = match freshness {
            TagFreshness::Current => None,
            TagFreshness::Incomplete => Some((ARGOSY_CACHE, mirror::headers::INCOMPLETE)),
            TagFreshness::Stale => Some((WARNING, STALE_WARNING)),
        };
        if let Some((name, text)) = mark {
            let value = HeaderValue::from_static(text);
            response.headers_mut().entry(name).or_insert(value);
        }
        Ok(response)
    }

    /// Lists the tags of a name that resolves to several repositories or to an upstream registry.
    pub(super) async fn tags_of(
        &self,
        head: &Head,
        places: &[Place],
        requested: &RepositoryName,
        page: &Page,
    ) -> Result<Response, HttpError> {
        let cache = self.mirror.get().ok_or(oci::RouteError::NotFound)?;
        self.registry.refresh(&head.caller, Freshness::Blob).await?;
        // If the upstream is down and nothing is cached, report "unavailable" rather than "not found": the repository
        // may exist upstream.
        let unknown = "the upstream is unavailable, and no content of this repository is cached";
        let list = cache.tags_of(places, page.last.is_none()).await?;
        let list = list.ok_or_else(|| ContentError::Unavailable(unknown.to_owned()))?;
        let response = self.tag_page(requested, &list.tags, page)?;
        Ok(if list.is_partial {
            partial(response)
        } else {
            response
        })
    }

    fn referrer_list(
        &self,
        mut found: Vec<oci::Descriptor>,
        artifact_type: Option<String>,
    ) -> Result<Response, HttpError> {
        let mut builder = http::Response::builder();
        if let Some(wanted) = artifact_type {
            found.retain(|one| {
                one.artifact_type
                    .as_ref()
                    .is_some_and(|kind| kind.as_str() == wanted)
            });
            builder = builder.header(OCI_FILTERS_APPLIED, "artifactType");
        }
        let body =
            json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": found });
        Ok(json_response(
            builder,
            media_type::OCI_INDEX,
            self.registry.memory().hold(body.to_string().into())?,
        ))
    }

    pub(super) fn tag_page(
        &self,
        repository: &RepositoryName,
        tags: &[Tag],
        page: &Page,
    ) -> Result<Response, HttpError> {
        let rest = tags
            .iter()
            .map(Tag::as_str)
            .filter(|tag| Some(*tag) > page.last.as_deref());
        let listed: Vec<&str> = rest.take(page.limit.unwrap_or(usize::MAX)).collect();
        let last = listed
            .last()
            .copied()
            .filter(|last| Some(*last) != tags.last().map(Tag::as_str));
        let builder = with_link(
            http::Response::builder(),
            &format!("/v2/{repository}/tags/list"),
            page,
            last,
            None,
        );
        let body = json!({ "name": repository.as_str(), "tags": listed }).to_string();
        Ok(json_response(
            builder,
            "application/json",
            self.registry.memory().hold(body.into())?,
        ))
    }
}

impl Head {
    /// Restarts the request's deadline, so that time spent waiting for an upstream registry does not count against it.
    fn renewed(&mut self, front: &Front) -> &Head {
        self.caller.deadline = runtime::now() + front.options.request_deadline;
        self
    }
}

fn arriving(
    head: &Head,
    digest: &Digest,
    size_bytes: Option<u64>,
    body: Body,
) -> Result<Response, HttpError> {
    let builder = blob_headers(
        StatusCode::OK,
        digest,
        head.caller.seen.revision().unwrap_or_default(),
    );
    finish(
        size_bytes.into_iter().fold(builder, |builder, size| {
            builder.header(CONTENT_LENGTH, size)
        }),
        body,
    )
}
