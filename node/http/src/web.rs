//! Checks the origin, credentials, body size and concurrency limits of requests from the REST API, the web UI and
//! `clusterctl login`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use access::{AccessError, Credentials};
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::future::OptionFuture;
use http::Request;
use http::request::Parts;
use registry::{Caller, Freshness};
use responses::{HttpError, Refusal};
use runtime::offload::{PerCaller, Pool};
use tokio::sync::Semaphore;
use web::{Call, Routes, Server, WebServices};

use super::exchange::Exchange;
use super::location::Locations;
use super::peer::Peer;
use super::request::{self, Head};
use super::{Front, access as gate, browser};

/// How long a request waits for up-to-date state if its page can also be served without a quorum.
const QUORUM_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of API and UI requests that build a response concurrently.
const TURNS: usize = 16;
/// The maximum number of concurrent requests for one account, or for one IP address if the caller is anonymous. Long
/// polls and requests that work without a quorum are not counted.
const OWN_TURNS: usize = 6;
/// The concurrency limit for requests that spend most of their time waiting. It applies separately to long polls and to
/// requests that work without a quorum.
const WAITERS: usize = 256;
const BODY_MAX_BYTES: u32 = 64 << 10;
/// The body limit for setting a README. Form encoding can expand one byte to six: a newline becomes `%0D%0A`.
const README_BODY_MAX_BYTES: u32 = 7 * BODY_MAX_BYTES;
/// The paths that work without a quorum, besides those of the login form.
const WITHOUT_QUORUM: [&str; 10] = [
    "/api/grpc/argosy.admin.v1.Admin/Status",
    "/api/grpc/argosy.admin.v1.Autopilot/Status",
    "/api/grpc/argosy.admin.v1.Health/Check",
    "/api/grpc/argosy.admin.v1.Health/ListRequests",
    "/api/v1/cluster",
    "/api/v1/health",
    "/api/v1/openapi.json",
    "/api/v1/requests",
    "/ui/cluster",
    "/ui/logout",
];

pub(super) struct Web {
    front: Arc<Front>,
    services: Arc<WebServices>,
    routes: Routes,
    calls: rpc::WebCalls,
    turns: Semaphore,
    own_turns: PerCaller,
    /// The thread pool for ordinary requests. Long polls and requests that work without a quorum run in `light`.
    heavy: Pool,
    light: Pool,
    waiters: Semaphore,
    polls: Semaphore,
}

fn needs_quorum(path: &str) -> bool {
    !WITHOUT_QUORUM.contains(&path) && !path.starts_with("/ui/login")
}

fn is_call(parts: &Parts) -> bool {
    parts.uri.path().starts_with(proto::GRPC_WEB_PREFIX)
}

impl Web {
    pub(super) fn new(front: Arc<Front>, services: WebServices, calls: rpc::WebCalls) -> Arc<Web> {
        Arc::new(Web {
            front,
            services: Arc::new(services),
            routes: Routes::default(),
            calls,
            turns: Semaphore::new(TURNS),
            own_turns: PerCaller::new(OWN_TURNS),
            heavy: Pool::new(4, 2),
            light: Pool::new(8, 2),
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
        if let Some(mut file) = web::static_file(&parts, self.services.has_ui) {
            browser::add_security_headers(file.headers_mut());
            return file;
        }
        let (mut call, request) = (self.anonymous(&parts), Request::from_parts(parts, body));
        let (mut exchange, body) = Exchange::begin(self.front.clone(), request, None);
        let outcome = self.handle(&mut exchange.head, &mut call, body).await;
        let mut response = self.respond(&mut exchange, &call, outcome).await;
        browser::add_security_headers(response.headers_mut());
        exchange.respond(response)
    }

    async fn handle(
        self: &Arc<Web>,
        head: &mut Head,
        call: &mut Call,
        body: Body,
    ) -> Result<Response, HttpError> {
        request::check_headers(&head.parts.headers, self.front.options.header_max_bytes)?;
        self.front.check_origin(&head.parts)?;
        if let Some(reason) = self.front.awaited_settings()
            && !head.parts.method.is_safe()
        {
            return Err(super::not_serving(reason));
        }
        // Read the body before checking the login, so that a client cannot delay its body to act after its access has
        // been revoked.
        let (body, _room) = if head.parts.method.is_safe() {
            (None, None)
        } else {
            let is_readme = ["/-/readme", "/SetReadme"]
                .iter()
                .any(|end| head.parts.uri.path().ends_with(end));
            let max_bytes = if is_readme {
                README_BODY_MAX_BYTES
            } else {
                BODY_MAX_BYTES
            };
            Some(self.front.small_body(head, body, max_bytes).await?).unzip()
        };
        let path = head.parts.uri.path();
        let (is_ui, needs_quorum) = (path.starts_with("/ui"), needs_quorum(path));
        let (pool, takes_turns) = match path {
            "/api/v1/events" => (&self.polls, false),
            _ if needs_quorum => (&self.turns, true),
            _ => (&self.waiters, false),
        };
        call.identify(&head.parts, is_ui, needs_quorum).await?;
        head.session = call.who().session().cloned();
        // Parse an anonymous request's body only if anonymous users may push. Requests that work without a quorum, such
        // as the login form, are exempt.
        if needs_quorum && body.is_some() && !call.who().is_known() {
            call.who().require_somewhere(access::Role::Push)?;
        }
        let caller = self.caller(&head.parts, call);
        let own = takes_turns.then(|| self.own_turns.of(&caller));
        let turn = async {
            let own = OptionFuture::from(own.map(Semaphore::acquire_owned)).await;
            (own, pool.acquire().await)
        };
        let turn = tokio::time::timeout_at(head.caller.deadline.into(), turn).await;
        let _turn = turn.map_err(|_| registry::RegistryError::Overloaded)?;
        let body = body.unwrap_or_default();
        // A relayed call only waits for another node. It runs outside the thread pools, so that calls to dead members do
        // not delay the others.
        if is_call(&head.parts) && head.parts.headers.contains_key(proto::RELAY_HEADER) {
            return Box::pin(self.route(&head.parts, body, call)).await;
        }
        let (web, parts, mut routed) = (self.clone(), head.parts.clone(), call.clone());
        let work = async move {
            let outcome = web.route(&parts, body, &mut routed).await;
            (outcome, routed)
        };
        let threads = if takes_turns {
            &self.heavy
        } else {
            &self.light
        };
        let (outcome, routed) = threads.run(&caller, Box::pin(work)).await;
        *call = routed;
        outcome
    }

    /// Returns the key for per-caller concurrency limits: the account name, or the IP address of an anonymous caller.
    fn caller(&self, parts: &Parts, call: &Call) -> String {
        if call.who().is_known() {
            call.who().name().to_owned()
        } else {
            self.client(parts).to_string()
        }
    }

    fn client(&self, parts: &Parts) -> IpAddr {
        let gate = self.front.gate.as_ref();
        Peer::client(parts, gate.map_or(&[][..], |gate| &gate.trusted_proxies))
    }

    async fn route(
        &self,
        parts: &Parts,
        body: Bytes,
        call: &mut Call,
    ) -> Result<Response, HttpError> {
        if !is_call(parts) {
            return self.routes.handle(parts, body, call).await;
        }
        let (mut response, denial) = self.calls.serve(parts, body, call.who().clone()).await;
        if let Some(reason) = denial {
            // The HTTP status of a gRPC-Web call is 200 even if the call is refused.
            response.extensions_mut().insert(Refusal {
                reason,
                principal: None,
            });
        }
        Ok(response.map(Body::new))
    }

    fn anonymous(&self, parts: &Parts) -> Call {
        let origin = self.front.options.locations.origin(parts);
        let origin = origin.or_else(|| Locations::OfRequest.origin(parts));
        Call::anonymous(
            self.front.clone(),
            &self.services,
            parts,
            origin,
            self.client(parts),
        )
    }

    async fn respond(
        &self,
        exchange: &mut Exchange,
        call: &Call,
        outcome: Result<Response, HttpError>,
    ) -> Response {
        if let Err(error) = &outcome {
            exchange.note_error(error);
        }
        let mut response = web::render(call, &exchange.head.parts, outcome).await;
        if let Some(refusal) = response.extensions_mut().remove::<Refusal>() {
            exchange.note_refusal(refusal);
        }
        // Stream file downloads without buffering. Their memory is already counted in the budget for blob transfers.
        if response
            .headers()
            .contains_key(http::header::CONTENT_DISPOSITION)
        {
            return response;
        }
        // Count the response against the node's memory budget until it is sent, because the client may read it slowly.
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX)
            .await
            .unwrap_or_default();
        match self.front.registry.memory().hold(body) {
            Ok(body) => Response::from_parts(parts, body.into()),
            Err(error) => web::for_api(error.into()),
        }
    }
}

#[async_trait::async_trait]
impl Server for Front {
    async fn refresh(&self, parts: &Parts, needs_quorum: bool) -> Result<(), HttpError> {
        let (wait, freshness) = match (needs_quorum, parts.method.is_safe()) {
            (true, true) => (self.options.request_deadline, Freshness::Configured),
            (true, false) => (self.options.request_deadline, Freshness::Current),
            (false, true) => (QUORUM_WAIT, Freshness::SinceStart),
            (false, false) => (QUORUM_WAIT, Freshness::Current),
        };
        let caller = Caller::until(runtime::now() + wait);
        Ok(self.registry.refresh(&caller, freshness).await?)
    }

    fn is_open_to(&self, parts: &Parts) -> Result<bool, HttpError> {
        self.gate
            .as_ref()
            .map_or(Ok(true), |gate| gate.is_open_to(parts))
    }

    fn credentials(&self, parts: &Parts) -> Result<Credentials, AccessError> {
        let gate = self.gate.as_ref();
        gate.map_or(Ok(Credentials::None), |gate| {
            gate::credentials(parts, &gate.access)
        })
    }
}
