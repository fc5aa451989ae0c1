//! Pulls that an upstream serves.

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{Method, StatusCode};
use mirror::MirrorError;
use mirror::cache::{Blob, Cache, Target};
use oci::{Digest, ErrorCode, Page, RangeSet, RepositoryName, Route, Tag, media_type};
use registry::Seen;
use responses::HttpError;
use serde_json::json;

use super::access::Need;
use super::blobs::{blob_headers, finish, wanted};
use super::headers::OCI_FILTERS_APPLIED;
use super::lists::{json_response, with_link};
use super::request::Head;
use super::{Front, manifests, ranges};

/// The registry that containerd means.
fn namespace(head: &Head) -> Option<std::borrow::Cow<'_, str>> {
    let mut query = form_urlencoded::parse(head.parts.uri.query()?.as_bytes());
    query.find(|(key, _)| key == "ns").map(|(_, value)| value)
}

impl Front {
    /// Turns a pull by an image's original name into one from the repository that it was imported to.
    pub(super) fn to_imported(&self, head: &Head, mut route: Route) -> Result<Route, HttpError> {
        if let Some(cache) = self.mirror.get()
            && let Route::GetBlob { repository, .. }
            | Route::HeadBlob { repository, .. }
            | Route::GetManifest { repository, .. }
            | Route::HeadManifest { repository, .. }
            | Route::ListTags { repository, .. }
            | Route::ListReferrers { repository, .. } = &mut route
            && let Some(imported) = cache.imported(repository, namespace(head).as_deref())?
        {
            *repository = imported;
        }
        Ok(route)
    }

    /// The upstream of a pull, if it has one, and what the pull then requires.
    pub(super) async fn upstream_of(
        &self,
        head: &Head,
        route: &Route,
    ) -> Result<Option<(Target, Need)>, HttpError> {
        let (Some(cache), (Need::Role(name, access::Role::Pull), freshness)) =
            (self.mirror.get(), Need::of(route))
        else {
            return Ok(None);
        };
        let namespace = namespace(head);
        let Some(target) = cache
            .resolve(&head.caller, freshness, &name, namespace.as_deref())
            .await?
        else {
            return Ok(None);
        };
        // The first push to a repository asks this, and must hear what is here.
        if target.is_default
            && matches!(route, Route::HeadBlob { .. })
            && self.registry.require_writable().is_ok()
        {
            return Ok(None);
        }
        let need = match (target.is_default, target.is_configured()) {
            (true, true) => Need::Role(name, access::Role::Pull),
            (true, false) => Need::Alias {
                requested: name,
                cached: target.local.clone(),
            },
            (false, _) => Need::Role(target.local.clone(), access::Role::Pull),
        };
        Ok(Some((target, need)))
    }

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
            Route::GetManifest { reference, .. } => {
                manifest_through(self, head, cache, target, &reference).await
            }
            Route::HeadManifest {
                repository,
                reference,
            } => head_through(self, head, cache, target, (&repository, &reference)).await,
            Route::GetBlob { digest, .. } => self.blob_through(head, cache, target, &digest).await,
            Route::HeadBlob { digest, .. } => {
                match self.head_blob(head, &target.local, &digest).await {
                    Err(error) if error.status() == StatusCode::NOT_FOUND => {
                        let size = cache.blob_size(target, &digest).await.map_err(|error| {
                            HttpError::of_upstream(error, ErrorCode::BlobUnknown)
                        })?;
                        arriving(head, &digest, size, Body::empty())
                    }
                    outcome => outcome,
                }
            }
            Route::ListTags { repository, page } => match cache.tags(target).await? {
                Some(tags) => self.tag_page(&repository, &tags, &page),
                None => self
                    .list_tags(head.renewed(self), &target.local, &page)
                    .await
                    .map_err(unless_cached),
            },
            Route::ListReferrers {
                digest,
                artifact_type,
                page,
                ..
            } => match cache.referrers(target, &digest).await? {
                Some(found) => self.referrer_list(found, artifact_type),
                None => {
                    self.list_referrers(
                        head.renewed(self),
                        &target.local,
                        &digest,
                        artifact_type,
                        &page,
                    )
                    .await
                }
            },
            _ => Err(oci::RouteError::NotFound.into()),
        }
    }

    async fn blob_through(
        &self,
        head: &mut Head,
        cache: &std::sync::Arc<Cache>,
        target: &Target,
        digest: &Digest,
    ) -> Result<Response, HttpError> {
        if !self.registry.knows_damage(digest).await {
            match self.get_blob(head, &target.local, digest).await {
                Err(error)
                    if error.status() == StatusCode::NOT_FOUND
                        || (error.status().is_server_error()
                            && self.registry.is_unreadable(digest).await?) => {}
                outcome => return outcome,
            }
        }
        let refused = |error| HttpError::of_upstream(error, ErrorCode::BlobUnknown);
        let mut waits = false;
        let revision = loop {
            let (size_bytes, bytes) =
                match cache.blob(target, digest, waits).await.map_err(refused)? {
                    Blob::Stored(revision) => break revision,
                    Blob::Arriving(size_bytes, bytes) => (size_bytes, bytes),
                };
            match size_bytes.map(|size_bytes| (wanted(head, digest, size_bytes), size_bytes)) {
                Some((RangeSet::Parts(parts), size_bytes)) if parts.len() == 1 => {
                    let range = parts[0].start..parts[0].end_inclusive + 1;
                    let bytes = cache
                        .blob_range(target, digest, range, bytes)
                        .await
                        .map_err(refused)?;
                    let builder = blob_headers(
                        StatusCode::PARTIAL_CONTENT,
                        digest,
                        head.caller.seen.revision().unwrap_or_default(),
                    )
                    .header(CONTENT_RANGE, ranges::content_range(&parts[0], size_bytes))
                    .header(CONTENT_LENGTH, parts[0].len_bytes());
                    return finish(builder, Body::from_stream(bytes));
                }
                // Several ranges, or one that needs the size, are served from the stored blob.
                _ if head.parts.headers.contains_key(RANGE) && !waits => waits = true,
                _ => return arriving(head, digest, size_bytes, Body::from_stream(bytes)),
            }
        };
        head.caller.min_revision = Some(revision);
        self.get_blob(head.renewed(self), &target.local, digest)
            .await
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

    fn tag_page(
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
    /// The time spent waiting for an upstream is not the cluster's.
    fn renewed(&mut self, front: &Front) -> &Head {
        self.caller.deadline = runtime::now() + front.options.request_deadline;
        self
    }
}

/// Helm, ORAS and crane ask this before the first push to a repository, which must not depend on the default upstream.
async fn head_through(
    front: &Front,
    head: &mut Head,
    cache: &std::sync::Arc<Cache>,
    target: &Target,
    (repository, reference): (&RepositoryName, &oci::Reference),
) -> Result<Response, HttpError> {
    // Helm asks with a token for pulls alone.
    let may_push = target.is_default
        && front.registry.require_writable().is_ok()
        && head
            .session
            .as_ref()
            .is_none_or(|session| session.is_granted(repository, access::Role::Create));
    match manifest_through(front, head, cache, target, reference).await {
        Err(error)
            if may_push
                && (error.status().is_server_error()
                    || error.status() == StatusCode::TOO_MANY_REQUESTS) =>
        {
            front
                .head_manifest(head.renewed(front), repository, reference)
                .await
        }
        outcome => outcome,
    }
}

async fn manifest_through(
    front: &Front,
    head: &Head,
    cache: &std::sync::Arc<Cache>,
    target: &Target,
    reference: &oci::Reference,
) -> Result<Response, HttpError> {
    let found = cache
        .manifest(&head.caller, target, reference)
        .await
        .map_err(|error| match error {
            // Docker Hub refuses names that it does not know, and clients ask before their first push.
            MirrorError::Denied(_) if target.is_default => {
                MirrorError::NotFound(format!("the manifest {reference}"))
            }
            error => error,
        });
    let Seen {
        revision,
        value: (info, body),
    } = found.map_err(|error| HttpError::of_upstream(error, ErrorCode::ManifestUnknown))?;
    front
        .admit_pull(head, &target.local, (reference, info.digest), Some(target))
        .await?;
    manifests::respond(
        head,
        &Seen {
            revision,
            value: info,
        },
        Some(body).filter(|_| head.parts.method == Method::GET),
    )
}

/// Only the upstream can say that a repository does not exist.
fn unless_cached(error: HttpError) -> HttpError {
    if error.status() == StatusCode::NOT_FOUND {
        MirrorError::Unavailable(
            "the upstream is unavailable, and nothing of this repository is cached".to_owned(),
        )
        .into()
    } else {
        error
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
