//! Serves pulls whose repository name resolves to other repositories or to an upstream registry. Each such repository
//! or upstream is a `Place`. A pull uses only the places that the caller may pull from.

use std::borrow::Cow;

use access::Role;
use axum::body::Body;
use axum::response::Response;
use http::header::LINK;
use http::{HeaderValue, StatusCode};
use mirror::cache::{Place, Target, Wanted};
use oci::{ErrorCode, RepositoryName, Route};
use registry::Freshness;
use responses::HttpError;

use super::Front;
use super::access::Need;
use super::headers::{self, ARGOSY_CACHE, ARGOSY_STORED, OCI_NAMESPACE};
use super::request::Head;

/// Returns the `ns` query parameter, in which containerd tells a mirror the image's original registry.
fn namespace(head: &Head) -> Option<Cow<'_, str>> {
    let mut query = form_urlencoded::parse(head.parts.uri.query()?.as_bytes());
    query.find(|(key, _)| key == "ns").map(|(_, value)| value)
}

/// Tells the client that its `ns` parameter was used, and repeats the parameter in a link to the next page of `path`.
fn confirm_namespace(response: &mut Response, path: &str, namespace: &str) {
    let link = headers::text(response.headers(), LINK)
        .and_then(|link| link.strip_prefix(&format!("<{path}?")))
        .map(|rest| {
            let encoded = String::from_iter(form_urlencoded::byte_serialize(namespace.as_bytes()));
            format!("<{path}?ns={encoded}&{rest}")
        });
    for (name, text) in [(OCI_NAMESPACE, Some(namespace)), (LINK, link.as_deref())] {
        if let Some(Ok(value)) = text.map(HeaderValue::from_str) {
            response.headers_mut().insert(name, value);
        }
    }
}

/// Returns the repository and the content that a request reads, or `None` if it does not read from a repository.
fn wanted(route: &Route) -> Option<(&RepositoryName, Wanted<'_>)> {
    Some(match route {
        Route::GetBlob { repository, digest } | Route::HeadBlob { repository, digest } => {
            (repository, Wanted::Blob(digest))
        }
        Route::GetManifest {
            repository,
            reference,
        }
        | Route::HeadManifest {
            repository,
            reference,
        } => (repository, Wanted::Manifest(reference)),
        Route::ListReferrers {
            repository, digest, ..
        } => (repository, Wanted::Referrers(digest)),
        Route::ListTags { repository, .. } => (repository, Wanted::Tags),
        _ => return None,
    })
}

pub(super) fn moved_to(mut route: Route, name: RepositoryName) -> Route {
    if let Route::GetBlob { repository, .. }
    | Route::HeadBlob { repository, .. }
    | Route::GetManifest { repository, .. }
    | Route::HeadManifest { repository, .. }
    | Route::ListTags { repository, .. }
    | Route::ListReferrers { repository, .. } = &mut route
    {
        *repository = name;
    }
    route
}

/// Returns the name of the repository on which the caller needs a grant in order to pull from `place`. This is normally
/// the place's own repository. However, if the request fell back to the upstream that is set in the node's
/// configuration file, the caller needs a grant on `requested`.
fn granted_as<'a>(place: &'a Place, requested: &'a RepositoryName) -> &'a RepositoryName {
    if place.is_implied && place.upstream.as_ref().is_some_and(Target::is_configured) {
        requested
    } else {
        &place.repository
    }
}

impl Need {
    /// Returns the permission needed to pull from any of `places`, or `None` if `places` is empty.
    pub(super) fn of_places(route: &Route, places: &[Place]) -> Option<Need> {
        let (requested, _) = wanted(route).filter(|_| !places.is_empty())?;
        let mut repositories = Vec::new();
        let mut scopes = Vec::new();
        for place in places {
            let granted = granted_as(place, requested);
            repositories.push(granted.clone());
            scopes.push(if place.is_implied { requested } else { granted }.clone());
        }
        scopes.dedup();
        repositories.extend(scopes.iter().filter(|name| *name == requested).cloned());
        Some(Need::Pull {
            repositories,
            scopes,
        })
    }
}

impl Front {
    /// Returns the repositories or upstreams that can serve this read. The list is empty if the requested repository
    /// should serve it directly.
    pub(super) async fn places_of(
        &self,
        head: &Head,
        route: &Route,
        freshness: Freshness,
    ) -> Result<Vec<Place>, HttpError> {
        let (Some(cache), Some((name, wanted))) = (self.mirror.get(), wanted(route)) else {
            return Ok(Vec::new());
        };
        let namespace = namespace(head);
        let places = cache.places(&head.caller, freshness, name, namespace.as_deref(), wanted);
        let mut places = places.await?;
        // Clients send a blob HEAD before a push and skip the upload if the blob exists. Ignore fallback repositories,
        // so that the first push to a new repository uploads all of its blobs.
        if matches!(route, Route::HeadBlob { .. }) && !self.registry.is_always_read_only() {
            let is_named = |place: &Place| {
                place.repository == *name || place.upstream.is_some() || namespace.is_some()
            };
            places.retain(|place| !place.is_implied && is_named(place));
        }
        Ok(places)
    }

    /// Returns true if this request could precede the first push to the repository `name`: the registry is writable,
    /// and the caller may create content in that repository.
    pub(super) fn may_create(&self, head: &Head, name: &RepositoryName) -> bool {
        let session = head.session.as_ref();
        !self.registry.is_always_read_only()
            && session.is_none_or(|session| session.is_granted(name, Role::Create))
    }

    /// Serves a read from the entries of `places` that the caller may pull from. If there are no such entries, the
    /// requested name is handled like any repository that does not exist.
    pub(super) async fn pull_from(
        &self,
        head: &mut Head,
        mut places: Vec<Place>,
        route: Route,
    ) -> Result<Response, HttpError> {
        if let Some((requested, _)) = wanted(&route) {
            // A manifest HEAD may precede a push. Do not answer it from a fallback repository, or the client would skip
            // pushing the manifest.
            let is_probe = matches!(route, Route::HeadManifest { .. })
                && self.may_create(head, requested)
                && head.may(Some(requested), Role::Create);
            places.retain(|place| {
                head.may(Some(granted_as(place, requested)), Role::Pull)
                    && !(is_probe && place.is_implied && place.upstream.is_none())
            });
        }
        let honoured = match (
            self.mirror.get(),
            namespace(head),
            wanted(&route),
            places.first(),
        ) {
            (Some(cache), Some(namespace), Some((requested, _)), Some(place)) => cache
                .honours(place, requested, &namespace)?
                .then(|| namespace.into_owned()),
            _ => None,
        };
        // If the `ns` parameter was ignored, the repository name may still resolve to a different registry, through an
        // upstream's prefix or through the upstream in the configuration file. Another cluster's cache must not get
        // that content, because it would store the image under the wrong registry's name. Respond with 403, because a
        // 404 would make that cache delete its cached tags.
        if honoured.is_none()
            && !places.is_empty()
            && namespace(head).is_some()
            && head.parts.headers.contains_key(ARGOSY_CACHE)
        {
            let message = "the requested namespace is neither a registry that this cluster \
                           mirrors, nor this cluster's own name";
            return Err(HttpError::new(
                StatusCode::FORBIDDEN,
                ErrorCode::Denied,
                message,
            ));
        }
        let mut response = self.read_from(head, &places, route).await?;
        if let Some(namespace) = honoured {
            confirm_namespace(&mut response, head.parts.uri.path(), &namespace);
        }
        Ok(response)
    }

    async fn read_from(
        &self,
        head: &mut Head,
        places: &[Place],
        route: Route,
    ) -> Result<Response, HttpError> {
        if headers::text(&head.parts.headers, ARGOSY_STORED) == Some(mirror::headers::ONLY)
            && places.iter().any(|place| place.upstream.is_some())
        {
            return self.read_stored(head, places, route).await;
        }
        match (route, places) {
            (
                Route::ListTags { repository, page },
                [_, _, ..]
                | [
                    Place {
                        upstream: Some(_), ..
                    },
                ],
            ) => self.tags_of(head, places, &repository, &page).await,
            (
                route,
                [
                    Place {
                        upstream: Some(target),
                        ..
                    },
                    ..,
                ],
            ) => self.pull_through(head, target, route).await,
            (route, [place, ..]) => {
                let route = moved_to(route, place.repository.clone());
                self.dispatch(head, route, &mut Body::empty()).await
            }
            (route, []) => self.dispatch(head, route, &mut Body::empty()).await,
        }
    }
}
