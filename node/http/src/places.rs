//! Pulls by a name that means another repository or an upstream: the resolver's places, and the caller's choice among them.

use std::borrow::Cow;

use access::Role;
use axum::body::Body;
use axum::response::Response;
use mirror::cache::{Place, Target, Wanted};
use oci::{RepositoryName, Route};
use registry::Freshness;
use responses::HttpError;

use super::Front;
use super::access::Need;
use super::request::Head;

/// The registry that containerd means.
fn namespace(head: &Head) -> Option<Cow<'_, str>> {
    let mut query = form_urlencoded::parse(head.parts.uri.query()?.as_bytes());
    query.find(|(key, _)| key == "ns").map(|(_, value)| value)
}

/// `None` for a request that is no read of a repository.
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

fn moved_to(mut route: Route, name: RepositoryName) -> Route {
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

/// The name whose grants open a place. A node that stands in for its configured upstream has those of the requested one.
fn granted_as<'a>(place: &'a Place, requested: &'a RepositoryName) -> &'a RepositoryName {
    if place.is_implied && place.upstream.as_ref().is_some_and(Target::is_configured) {
        requested
    } else {
        &place.repository
    }
}

impl Need {
    /// `None` without places.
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
    /// Empty for what the requested repository serves itself.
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
        // The first push to a repository asks this, and must hear what is there.
        if matches!(route, Route::HeadBlob { .. }) && self.registry.require_writable().is_ok() {
            let is_named = |place: &Place| {
                place.repository == *name || place.upstream.is_some() || namespace.is_some()
            };
            places.retain(|place| !place.is_implied && is_named(place));
        }
        Ok(places)
    }

    /// Whether the caller may be about to make the first push to a repository.
    pub(super) fn may_create(&self, head: &Head, name: &RepositoryName) -> bool {
        let session = head.session.as_ref();
        self.registry.require_writable().is_ok()
            && session.is_none_or(|session| session.is_granted(name, Role::Create))
    }

    /// Without the role on any place, the requested name is an ordinary one that does not exist.
    pub(super) async fn pull_from(
        &self,
        head: &mut Head,
        mut places: Vec<Place>,
        route: Route,
    ) -> Result<Response, HttpError> {
        if let Some((requested, _)) = wanted(&route) {
            // A client skips the push of a manifest that seems to be there.
            let is_probe = matches!(route, Route::HeadManifest { .. })
                && self.may_create(head, requested)
                && head.may(Some(requested), Role::Create);
            places.retain(|place| {
                head.may(Some(granted_as(place, requested)), Role::Pull)
                    && !(is_probe && place.is_implied && place.upstream.is_none())
            });
        }
        match (route, &places[..]) {
            (
                Route::ListTags { repository, page },
                [_, _, ..]
                | [
                    Place {
                        upstream: Some(_), ..
                    },
                ],
            ) => self.tags_of(head, &places, &repository, &page).await,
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
