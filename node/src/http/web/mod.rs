//! The REST API and the web UI. Both translate to the same services of `admin`.

mod api;
mod call;
mod draft;
mod error;
mod guard;
mod ui;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use http::Request;
use tokio::sync::Semaphore;
use tower::ServiceExt as _;

use self::call::Call;
pub use self::call::WebServices;
use self::draft::{Draft, Refused};
use super::Front;
use super::cors::Cors;
use super::error::HttpError;
use super::request::{self, Head};

/// Requests that build a response at once.
const TURNS: usize = 16;
/// Of each kind that mostly waits: long polls, and what needs no quorum.
const WAITERS: usize = 256;
const BODY_MAX_BYTES: u32 = 64 << 10;

pub(super) struct Web {
    front: Arc<Front>,
    services: Arc<WebServices>,
    cors: Cors,
    routes: Router,
    turns: Semaphore,
    waiters: Semaphore,
    polls: Semaphore,
}

impl Web {
    pub(super) fn new(front: Arc<Front>, services: WebServices, cors: Cors) -> Arc<Web> {
        Arc::new(Web {
            front,
            services: Arc::new(services),
            cors,
            routes: api::router().merge(ui::router()),
            turns: Semaphore::new(TURNS),
            waiters: Semaphore::new(WAITERS),
            polls: Semaphore::new(WAITERS),
        })
    }

    pub(super) fn serves(&self, path: &str) -> bool {
        path == "/"
            || path.starts_with("/api/")
            || (self.services.has_ui && (path == "/ui" || path.starts_with("/ui/")))
    }

    pub(super) async fn serve(self: Arc<Web>, request: Request<Body>) -> Response {
        let (parts, body) = request.into_parts();
        let mut head = Head::new(parts, self.front.options.request_deadline);
        let mut call = Call::anonymous(&self.front, &self.services, &head.parts);
        let mut response = match ui::static_file(&head.parts, self.services.has_ui) {
            Some(file) => file,
            None => {
                let outcome = self.handle(&mut head, &mut call, body).await;
                self.respond(&head, &call, outcome).await
            }
        };
        guard::add_security_headers(response.headers_mut());
        response
    }

    async fn handle(
        &self,
        head: &mut Head,
        call: &mut Call,
        body: Body,
    ) -> Result<Response, HttpError> {
        request::check_headers(&head.parts.headers, self.front.options.header_max_bytes)?;
        guard::check_origin(&head.parts, &call.origin, &self.cors)?;
        // Before the login is checked: a slow body must not outlast a revocation.
        let (body, _room) = if head.parts.method.is_safe() {
            (None, None)
        } else {
            Some(self.front.small_body(head, body, BODY_MAX_BYTES).await?).unzip()
        };
        let path = head.parts.uri.path();
        let (is_ui, is_map) = (
            path.starts_with("/ui"),
            matches!(path, "/ui/cluster" | "/api/v1/cluster" | "/api/v1/health"),
        );
        let needs_quorum = !(is_map
            || matches!(path, "/ui/logout" | "/api/v1/openapi.json")
            || path.starts_with("/ui/login"));
        let pool = match path {
            "/api/v1/events" => &self.polls,
            _ if needs_quorum => &self.turns,
            _ => &self.waiters,
        };
        call.identify(&head.parts, is_ui, needs_quorum).await?;
        head.session = call.who.session().cloned();
        // Without a login, only the login form and those who may push reach a parser.
        if needs_quorum && body.is_some() && !call.who.is_known() {
            call.who.require_somewhere(access::Role::Push)?;
        }
        let turn = tokio::time::timeout_at(head.caller.deadline.into(), pool.acquire()).await;
        let _turn = turn.map_err(|_| registry::RegistryError::Overloaded)?;
        let body = body.unwrap_or_default();
        let mut response = self
            .route(
                Request::from_parts(head.parts.clone(), Body::from(body.clone())),
                call,
            )
            .await?;
        if let Some(refused) = response.extensions_mut().remove::<Refused>() {
            let mut again = Request::from_parts(head.parts.clone(), Body::empty());
            (*again.method_mut(), call.draft) = (http::Method::GET, Draft::of_body(&body));
            response = self.route(again, call).await?;
            *response.status_mut() = refused.status;
            response.extensions_mut().insert(refused);
        }
        Ok(response)
    }

    async fn route(&self, mut request: Request<Body>, call: &Call) -> Result<Response, HttpError> {
        guard::encode_repository(request.uri_mut());
        request.extensions_mut().insert(call.clone());
        let Ok(response) = self.routes.clone().oneshot(request).await;
        error::of_response(response).await
    }

    async fn respond(
        &self,
        head: &Head,
        call: &Call,
        outcome: Result<Response, HttpError>,
    ) -> Response {
        let refusal = outcome
            .as_ref()
            .err()
            .and_then(HttpError::refusal)
            .map(str::to_owned);
        if let Err(error) = &outcome {
            super::trace::log_error(error);
        }
        let response = if head.parts.uri.path().starts_with("/ui") {
            ui::frame(call, &head.parts, outcome).await
        } else {
            outcome.unwrap_or_else(error::for_api)
        };
        if let Some(gate) = &self.front.gate {
            gate.log(head, &response, refusal.as_deref());
        }
        // A download streams within the budget of blob transfers.
        if response
            .headers()
            .contains_key(http::header::CONTENT_DISPOSITION)
        {
            return response;
        }
        // A client that reads slowly holds its response in the node's budget.
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX)
            .await
            .unwrap_or_default();
        match self.front.registry.memory().hold(body) {
            Ok(body) => Response::from_parts(parts, body.into()),
            Err(error) => error::for_api(error.into()),
        }
    }
}
