//! Dispatches `/v2/` requests directly to their handler. This bypasses the axum router, which clones and boxes its
//! layers for each request.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::response::Response;
use futures::future::{BoxFuture, FutureExt as _};
use http::header::CONTENT_LENGTH;
use tower::ServiceExt as _;

use super::{Front, Site, distribution, trace};

/// The HTTP routes served on one port.
#[derive(Clone)]
pub struct Routes {
    router: Router,
    /// The handler that `/v2/` requests go to directly. It is `None` if they must pass through the router's middleware,
    /// such as CORS.
    direct: Option<Arc<Front>>,
    /// The handler that records connections refused at the connection limit. Only the registry's port has one.
    pub(super) front: Option<Arc<Front>>,
}

impl From<Router> for Routes {
    fn from(router: Router) -> Routes {
        Routes {
            router,
            direct: None,
            front: None,
        }
    }
}

impl Routes {
    /// The routes of the registry's port.
    pub fn of(front: Arc<Front>, site: Site) -> Routes {
        Routes {
            direct: (site.cors_origins.is_empty() && site.prefix.is_empty()).then(|| front.clone()),
            front: Some(front.clone()),
            router: front.site_router(site),
        }
    }

    pub(super) fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let Some(front) = self
            .direct
            .clone()
            .filter(|_| request.uri().path().starts_with("/v2/"))
        else {
            return self
                .router
                .clone()
                .oneshot(request)
                .map(|Ok(response)| response)
                .boxed();
        };
        let is_head = request.method() == http::Method::HEAD;
        Box::pin(async move {
            let mut response =
                trace::around(request, |request| distribution(State(front), request)).await;
            // Use `contains_key` instead of `entry`, which would reallocate the header map of a pull response because
            // that map is already at capacity.
            if !response.headers().contains_key(CONTENT_LENGTH)
                && let Some(length) = response.size_hint().exact()
            {
                response.headers_mut().insert(CONTENT_LENGTH, length.into());
            }
            if is_head {
                *response.body_mut() = Body::empty();
            }
            response
        })
    }
}
