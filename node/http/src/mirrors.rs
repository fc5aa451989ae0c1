//! Handles the request headers that an Argosy cluster sends when its pull-through cache or a sync rule pulls from this
//! registry. See [`mirror::headers`].

use axum::body::Body;
use axum::response::Response;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use mirror::cache::{Place, Stored, Target};
use oci::{ErrorCode, Reference, RepositoryName, Route, RouteError, Tag};
use registry::{Freshness, Seen};
use responses::HttpError;

use super::Front;
use super::headers::{self, ARGOSY_CACHE, ARGOSY_STORED, ARGOSY_SYNC};
use super::places::moved_to;
use super::request::Head;

impl Front {
    /// Refuses a request that comes from this cluster's own pull-through cache. Otherwise the cache could end up
    /// waiting for its own request.
    pub(super) fn refuse_own_cache(&self, head: &Head) -> Result<(), HttpError> {
        let sender = headers::text(&head.parts.headers, ARGOSY_CACHE);
        match sender.zip(self.mirror.get()) {
            Some((sender, cache)) if cache.is_own_fingerprint(sender) => {
                let message = "this upstream is the cluster itself; remove the upstream, and set \
                               http.external_url so that the cluster knows its name";
                let status = StatusCode::MISDIRECTED_REQUEST;
                Err(HttpError::new(status, ErrorCode::Unsupported, message)
                    .header(ARGOSY_CACHE, mirror::headers::OWN))
            }
            _ => Ok(()),
        }
    }
    /// Adds the `Argosy-Sync` header to the response, if the request has that header and the response does not have it
    /// yet. `image` is the requested repository and tag, or `None` if there is no tag that the caller may pull.
    pub(super) fn reply_to_sync(
        &self,
        head: &Head,
        image: Option<(&RepositoryName, &Tag)>,
        response: &mut HeaderMap,
    ) {
        if let Some(request) = headers::text(&head.parts.headers, ARGOSY_SYNC)
            && let Some(cache) = self.mirror.get()
            && !response.contains_key(ARGOSY_SYNC)
            && let Ok(reply) = mirror::sync::reply_to_peer(cache, request, image)
            && let Ok(value) = HeaderValue::from_str(&reply)
        {
            response.insert(ARGOSY_SYNC, value);
        }
    }

    /// Serves a read of a cached repository without fetching anything from its upstream.
    pub(super) async fn read_stored(
        &self,
        head: &mut Head,
        places: &[Place],
        route: Route,
    ) -> Result<Response, HttpError> {
        let (cache, place) = self
            .mirror
            .get()
            .zip(places.first())
            .ok_or(RouteError::NotFound)?;
        match (route, &place.upstream) {
            (Route::ListTags { repository, page }, _) => {
                self.registry
                    .refresh(&head.caller, Freshness::Configured)
                    .await?;
                let names = places.iter().map(|place| place.repository.clone());
                let tags = cache.stored_tags(names.collect()).await?;
                self.tag_page(&repository, &tags, &page)
            }
            (
                Route::GetManifest { reference, .. } | Route::HeadManifest { reference, .. },
                Some(target),
            ) => self.stored_manifest(head, target, &reference).await,
            (route, _) => {
                let route = moved_to(route, place.repository.clone());
                self.dispatch(head, route, &mut Body::empty()).await
            }
        }
    }

    async fn stored_manifest(
        &self,
        head: &Head,
        target: &Target,
        reference: &Reference,
    ) -> Result<Response, HttpError> {
        let cache = self.mirror.get().ok_or(RouteError::NotFound)?;
        self.registry
            .refresh(&head.caller, Freshness::Configured)
            .await?;
        let absent = |why: &str| {
            let message = format!("the manifest {reference} {why}");
            HttpError::new(StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown, message)
        };
        let uncached = || absent("is not cached").header(ARGOSY_STORED, mirror::headers::UNCACHED);
        let digest = match cache.stored(target, reference)? {
            Stored::Manifest(digest) => Reference::Digest(digest),
            Stored::Uncached => return Err(uncached()),
            Stored::Withdrawn => return Err(absent("was deleted at the upstream")),
        };
        let found = self.registry.manifest(&head.caller, &target.local, &digest);
        let found = found.await.map_err(|error| match HttpError::from(error) {
            // The manifest was evicted after the lookup above.
            error if error.status() == StatusCode::NOT_FOUND => uncached(),
            error => error,
        })?;
        let (info, body) = found.value;
        let info = Seen {
            revision: found.revision,
            value: info,
        };
        let body = (head.parts.method != Method::HEAD).then_some(body);
        self.send_manifest(head, (&target.local, reference), Some(target), info, body)
            .await
    }
}
