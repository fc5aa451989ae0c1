//! The server of the registry's port: it translates between `/v2/` and the services, and mounts the REST API and the web UI.
//!
//! `Route::parse` finds the operation; each handler reads headers, calls one registry operation and writes
//! headers. Bodies are streams in both directions.
//!
//! This crate must not know consensus, the stores or the gRPC port.

mod access;
mod blobs;
mod browser;
mod challenge;
mod connection_limit;
mod cors;
mod exchange;
mod gate;
mod headers;
mod idle;
mod listener;
mod lists;
mod locality;
mod location;
mod manifests;
mod measure;
mod metrics;
mod mirrors;
mod nearest;
mod outcomes;
mod peer;
mod places;
mod prefix;
mod probes;
mod proxy_protocol;
mod pull_rules;
mod ranges;
mod read_buffer;
mod read_level;
mod refuse;
mod repair;
mod request;
mod routes;
mod send_file;
mod serve;
pub mod telemetry;
mod token;
mod trace;
mod uploads;
mod upstream;
mod web;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use admin::cluster::requests::RecentRequests;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use http::header::LOCATION;
use http::{HeaderValue, Method, Request, StatusCode};
use oci::{ErrorCode, Route, RouteError};
use registry::Registry;
use responses::HttpError;
use runtime::Clients;
use tokio::sync::{Semaphore, watch};

pub use self::gate::{Expulsion, Gate, PENDING};
pub use self::listener::{HttpHandler, HttpListener, HttpServer};
pub use ::web::WebServices;
pub use exchange::ACCESS_LOG;
pub use locality::LastRefused;
pub use location::Locations;
pub use outcomes::Outcomes;
pub use proxy_protocol::Proxies;
pub use routes::Routes;
pub use serve::{Https, ServeOptions, serve, serve_either};

use self::access::Need;
use self::exchange::Exchange;
use request::Head;

/// What the front needs to know of the node's configuration.
#[derive(Clone, Debug)]
pub struct FrontOptions {
    /// Lists are cut at this many entries.
    pub page_max: usize,
    /// Names and values of a request's headers; more get 431.
    pub header_max_bytes: usize,
    /// How long a request waits for consensus.
    pub request_deadline: Duration,
    /// A body that brings nothing for this long is cut off.
    pub body_idle: Duration,
    /// Announced as `OCI-Chunk-Min-Length` when not 0.
    pub chunk_min_bytes: u64,
    /// How `Location` names a resource.
    pub locations: Locations,
}

/// Why the node serves no images yet; `None` once it does.
pub type Pending = watch::Receiver<Option<String>>;

/// Says whether this node can serve, and if not, why.
pub type Readiness =
    Arc<dyn Fn() -> futures::future::BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Writes what `/metrics` answers, or says why it cannot.
pub type Metrics =
    Arc<dyn Fn() -> futures::future::BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// The front, shared by all connections.
pub struct Front {
    registry: Arc<Registry>,
    options: FrontOptions,
    probes: Probes,
    clients: Clients,
    /// `None`: everybody may do everything.
    gate: Option<Gate>,
    forms: Semaphore,
    cors: OnceLock<cors::Cors>,
    mirror: OnceLock<Arc<mirror::cache::Cache>>,
    policies: OnceLock<Arc<policy::Policies>>,
    pending: OnceLock<Pending>,
    /// With this node's ID.
    requests: OnceLock<(RecentRequests, HeaderValue)>,
    outcomes: OnceLock<Outcomes>,
}

/// What the main port serves besides `/v2/`.
pub struct Site {
    /// False when `/metrics` has a port of its own.
    pub serves_metrics: bool,
    /// Origins whose pages may call `/v2/` and `/api/`, or `*`.
    pub cors_origins: Vec<String>,
    /// Behind `/api/` and `/ui/`; `None`: neither is served.
    pub web: Option<(WebServices, rpc::WebCalls)>,
    /// `/v2/` is also served under this path; empty: none.
    pub prefix: String,
}

/// What `/readyz` and `/metrics` report.
pub struct Probes {
    /// `/readyz`: the node can serve every request.
    pub ready: Readiness,
    /// `/readyz?for=pull`: it can serve pulls at its configured read level.
    pub ready_for_pulls: Readiness,
    /// `/metrics`.
    pub metrics: Metrics,
}

impl Front {
    /// A front for `registry`, which notes whom it serves in `clients`.
    pub fn new(
        registry: Arc<Registry>,
        options: FrontOptions,
        ready: Readiness,
        metrics: Metrics,
        clients: Clients,
    ) -> Arc<Front> {
        let probes = Probes {
            ready_for_pulls: ready.clone(),
            ready,
            metrics,
        };
        Front::with_parts(registry, options, probes, clients, None)
    }

    /// The same with access control, for a node that may serve pulls while it is not ready.
    pub fn with_parts(
        registry: Arc<Registry>,
        options: FrontOptions,
        probes: Probes,
        clients: Clients,
        gate: Option<Gate>,
    ) -> Arc<Front> {
        Arc::new(Front {
            registry,
            options,
            probes,
            clients,
            gate,
            forms: Semaphore::new(token::FORMS_BYTES),
            cors: OnceLock::new(),
            mirror: OnceLock::new(),
            policies: OnceLock::new(),
            pending: OnceLock::new(),
            requests: OnceLock::new(),
            outcomes: OnceLock::new(),
        })
    }

    /// Lets upstreams serve what is not here and policies refuse pulls, and holds clients back during a takeover.
    pub fn attach(
        &self,
        cache: Arc<mirror::cache::Cache>,
        policies: Arc<policy::Policies>,
        pending: Pending,
    ) {
        self.mirror.get_or_init(|| cache);
        self.policies.get_or_init(|| policies);
        self.pending.get_or_init(|| pending);
    }

    /// Keeps the requests that were refused, failed or were slow, and names this node in its responses.
    pub fn record_in(
        &self,
        requests: RecentRequests,
        outcomes: Outcomes,
        node: metadata::ids::NodeId,
    ) {
        self.outcomes.get_or_init(|| outcomes);
        self.requests.get_or_init(|| (requests, node.0.into()));
    }

    fn awaited_settings(&self) -> Option<String> {
        self.gate.as_ref()?.settings.obstacle()
    }

    fn pending_reason(&self) -> Option<String> {
        self.pending.get()?.borrow().clone()
    }

    /// Everything the front answers. Names with slashes are not the router's business: one fallback takes `/v2`.
    pub fn router(self: Arc<Front>) -> Router {
        self.site_router(Site {
            serves_metrics: true,
            cors_origins: Vec::new(),
            web: None,
            prefix: String::new(),
        })
    }

    /// [`Front::router`] with the web UI and the REST API.
    pub fn site_router(self: Arc<Front>, site: Site) -> Router {
        let cors = self
            .cors
            .get_or_init(|| cors::Cors::new(&site.cors_origins));
        let web = site
            .web
            .map(|(services, calls)| web::Web::new(self.clone(), services, calls));
        let dispatch = async move |front: State<Arc<Front>>, request: Request<Body>| match web {
            Some(web) if web.serves(request.uri().path()) => Box::pin(web.serve(request)).await,
            _ => distribution(front, request).await,
        };
        let mut router = probes::router().fallback(dispatch);
        if site.serves_metrics {
            router = router.route("/metrics", get(metrics::with_login));
        }
        if let Some(layer) = cors.layer() {
            router = router.layer(layer);
        }
        router = router.layer(axum::middleware::from_fn(trace::trace));
        let path = site.prefix.trim_matches('/');
        if !path.is_empty() {
            let path: Arc<str> = format!("/{path}").into();
            router = router.layer(axum::middleware::from_fn_with_state(path, prefix::strip));
        }
        router.with_state(self)
    }
}

/// The distribution API.
async fn distribution(State(front): State<Arc<Front>>, request: Request<Body>) -> Response {
    let (mut exchange, mut body) =
        Exchange::begin(front.clone(), request, Some(front.clients.enter()));
    // A client that waits for `100 Continue` has not sent the body; asking for it only to drop it helps nobody.
    let waits_to_send = exchange
        .head
        .parts
        .headers
        .contains_key(http::header::EXPECT);
    let locations = front.options.locations.for_client(&exchange.head.parts);
    let origin = locations.origin(&exchange.head.parts);
    let outcome = front.answer(&mut exchange.head, &mut body).await;
    if outcome.is_err() && !waits_to_send && !http_body::Body::is_end_stream(&body) {
        request::drain(body);
    }
    let mut response = outcome.unwrap_or_else(|error| {
        exchange.note_error(&error);
        error.into_response(&responses::request_id())
    });
    let (answered, seen) = (response.headers_mut(), &exchange.head.caller.seen);
    if let Some(revision) = seen.revision() {
        // An answer that names the very state it was read from knows better.
        answered
            .entry(headers::ARGOSY_REVISION)
            .or_insert_with(|| HeaderValue::from(revision.0));
    }
    if let Some(lag) = seen.lag() {
        answered.insert(headers::ARGOSY_LAG, read_level::lag_value(&lag));
    }
    if let Some((origin, path)) =
        origin.zip(headers::text(answered, LOCATION).filter(|path| path.starts_with('/')))
    {
        answered.insert(LOCATION, headers::value(&format!("{origin}{path}")));
        if *locations == Locations::OfRequest {
            answered.append(http::header::VARY, location::SOURCES);
        }
    }
    front.reply_to_sync(&exchange.head, None, answered);
    let version = HeaderValue::from_static("registry/2.0");
    answered.insert(headers::DOCKER_API_VERSION, version);
    exchange.respond(response)
}

fn not_serving(reason: String) -> HttpError {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    HttpError::new(status, ErrorCode::Unavailable, reason).retry_later()
}

impl Front {
    /// Takes `body` when the operation has one; what is left in it afterwards was not wanted.
    async fn answer(&self, head: &mut Head, body: &mut Body) -> Result<Response, HttpError> {
        request::check_headers(&head.parts.headers, self.options.header_max_bytes)?;
        self.check_origin(&head.parts)?;
        if let Some(reason) = self.pending_reason().or_else(|| self.awaited_settings()) {
            return Err(not_serving(reason));
        }
        self.refuse_own_cache(head)?;
        if head.parts.uri.path() == token::PATH {
            head.caller.seen.note_pull();
            return Box::pin(self.token(head, body)).await;
        }
        let route = route_of(&head.parts)?;
        if let Route::GetBlob { repository, digest } | Route::HeadBlob { repository, digest } =
            &route
            && nearest::signature(head).is_some()
        {
            return Box::pin(self.redirected_blob(head, repository, digest)).await;
        }
        head.read_consistency()?;
        let (need, freshness) = Need::of(&route);
        if access::is_pull(&route) {
            head.caller.seen.note_pull();
        }
        let places = self.places_of(head, &route, freshness).await?;
        let need = Need::of_places(&route, &places).unwrap_or(need);
        self.admit(head, &need, freshness).await?;
        self.require_pushable(&route)?;
        let outcome = if places.is_empty() {
            self.dispatch(head, route, body).await
        } else {
            Box::pin(self.pull_from(head, places, route)).await
        };
        self.recheck_open(head, &need, outcome.is_err())?;
        outcome
    }

    async fn dispatch(
        &self,
        head: &mut Head,
        route: Route,
        body: &mut Body,
    ) -> Result<Response, HttpError> {
        match route {
            Route::Base => Ok(base()),
            Route::GetBlob { repository, digest } => {
                self.get_blob(head, &repository, &digest).await
            }
            Route::HeadBlob { repository, digest } => {
                self.head_blob(head, &repository, &digest).await
            }
            Route::DeleteBlob { repository, digest } => {
                self.delete_blob(head, &repository, &digest).await
            }
            route @ (Route::StartUpload { .. }
            | Route::UploadStatus { .. }
            | Route::AppendUpload { .. }
            | Route::FinishUpload { .. }
            | Route::CancelUpload { .. }) => Box::pin(self.answer_upload(head, route, body)).await,
            Route::GetManifest {
                repository,
                reference,
            } => self.get_manifest(head, &repository, &reference).await,
            Route::HeadManifest {
                repository,
                reference,
            } => self.head_manifest(head, &repository, &reference).await,
            Route::PutManifest {
                repository,
                reference,
                tags,
            } => Box::pin(self.put_manifest(head, &repository, &reference, tags, body)).await,
            Route::DeleteManifest {
                repository,
                reference,
            } => self.delete_manifest(head, &repository, &reference).await,
            Route::ListTags { repository, page } => self.list_tags(head, &repository, &page).await,
            Route::ListReferrers {
                repository,
                digest,
                artifact_type,
                page,
            } => {
                self.list_referrers(head, &repository, &digest, artifact_type, &page)
                    .await
            }
            Route::Catalog { page } => self.catalog(head, &page).await,
        }
    }

    /// The uploads among the routes.
    async fn answer_upload(
        &self,
        head: &mut Head,
        route: Route,
        body: &mut Body,
    ) -> Result<Response, HttpError> {
        match route {
            // The announced algorithm was checked; the digest of the closing PUT decides.
            Route::StartUpload {
                repository,
                mount,
                digest,
                algorithm: _,
            } => {
                let start = uploads::Start { mount, digest };
                self.start_upload(head, &repository, start, body).await
            }
            Route::UploadStatus {
                repository,
                upload_id,
            } => self.upload_status(head, &repository, &upload_id).await,
            Route::AppendUpload {
                repository,
                upload_id,
            } => {
                self.append_upload(head, &repository, &upload_id, body)
                    .await
            }
            Route::FinishUpload {
                repository,
                upload_id,
                digest,
            } => {
                self.finish_upload(head, &repository, &upload_id, &digest, body)
                    .await
            }
            Route::CancelUpload {
                repository,
                upload_id,
            } => self.cancel_upload(head, &repository, &upload_id).await,
            // `answer` hands on nothing else.
            _ => Err(RouteError::NotFound.into()),
        }
    }
}

/// What cannot be a tag was never pushed: whoever asks for it or deletes it hears that it is not there, as the conformance
/// suite of the specification wants it.
fn route_of(parts: &http::request::Parts) -> Result<Route, HttpError> {
    let route = Route::parse(parts.method.as_str(), parts.uri.path(), parts.uri.query());
    route.map_err(|error| match error {
        RouteError::TagInvalid(_) if parts.method != Method::PUT => HttpError::new(
            StatusCode::NOT_FOUND,
            ErrorCode::ManifestUnknown,
            error.to_string(),
        ),
        error => error.into(),
    })
}

fn base() -> Response {
    lists::json_response(
        http::Response::builder(),
        "application/json",
        b"{}".to_vec(),
    )
}

#[cfg(test)]
mod tests;
