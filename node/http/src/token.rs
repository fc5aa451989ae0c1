//! The token endpoint of Docker's token authentication. Clients request a token either with a GET or with an OAuth 2
//! POST.

use std::time::{Duration, SystemTime};

use access::{Credentials, IssuedToken, Role, Scope};
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header::CACHE_CONTROL;
use http::{Method, StatusCode};
use oci::{ErrorCode, MAX_URI_BYTES, RouteError};
use registry::{Freshness, RegistryError};
use responses::HttpError;
use serde_json::json;
use tokio::sync::SemaphorePermit;

use super::access::{self as gate, Need};
use super::request::Head;
use super::{Front, lists};

/// The path of the token endpoint. It is under `/v2/` because many proxies forward only those paths. The path conflicts
/// with no route of the OCI specification.
pub(super) const PATH: &str = "/v2/token";

const ALIASED_MAX: usize = 8;
const FORM_MAX_BYTES: u32 = 32 * 1024;
/// The total memory budget for all form and JSON request bodies that are being processed.
pub(super) const FORMS_BYTES: usize = 8 << 20;

impl Front {
    pub(super) async fn token(
        &self,
        head: &mut Head,
        body: &mut Body,
    ) -> Result<Response, HttpError> {
        let gate = match &self.gate {
            Some(gate) if !gate.is_open_to(&head.parts)? => gate,
            _ => return Err(RouteError::NotFound.into()),
        };
        let form = self.form(head, body).await?;
        let fields: Vec<_> = form_urlencoded::parse(&form).collect();
        let all = |name: &'static str| {
            fields
                .iter()
                .filter(move |(key, _)| key == name)
                .map(|(_, value)| value.as_ref())
        };
        let one = |name| all(name).next().unwrap_or_default().to_owned();
        let mut requested = Scope::parse_all(all("scope")).map_err(bad_request)?;
        let named = requested.clone();
        // Add pull scopes for the repositories that each name may resolve to. Docker requests a token only for the name
        // it is pulling, even if the challenge lists other names.
        if let Some(cache) = self.mirror.get() {
            let names: Vec<_> = requested
                .iter()
                .filter_map(Scope::repository)
                .take(ALIASED_MAX)
                .collect();
            for name in names {
                let aliases = cache.aliases(&name)?;
                requested.extend(
                    aliases
                        .iter()
                        .map(|alias| Scope::for_role(alias, Role::Pull)),
                );
            }
        }
        let need = Need::Credentials;
        let credentials = match (&head.parts.method, one("grant_type").as_str()) {
            (&Method::POST, "password") => Credentials::Basic {
                user: one("username"),
                password: one("password"),
            },
            (&Method::POST, _) => return Err(bad_request("unsupported grant_type; use password")),
            _ => gate::credentials(&head.parts, &gate.access)
                .map_err(|error| self.refusal(error, &head.parts, &need))?,
        };
        // A slightly stale state is acceptable here, because every request that uses the token is authorized again.
        let session = self
            .authenticate(gate, head, &credentials, &need, Freshness::Blob)
            .await?;
        let mut issued = gate.access.issue_token(&session, &requested);
        // If a scope was denied, catch up with the log and try again. This node may not have applied a new grant yet,
        // and the token would then lack that scope for its whole lifetime.
        if issued
            .as_ref()
            .is_ok_and(|issued| !issued.scopes.starts_with(&named))
            && self.catch_up(head, Freshness::Configured).await
        {
            issued = gate
                .access
                .recheck(&credentials, &session)
                .and_then(|session| gate.access.issue_token(&session, &requested));
        }
        head.session = Some(session);
        Ok(response(&issued.map_err(|error| {
            self.refusal(error, &head.parts, &need)
        })?))
    }

    /// Reads a whole request body within the deadline, and returns it with a permit for the memory it uses.
    /// Unauthenticated clients can send such bodies, so their memory budget is separate from that of pushes.
    pub(super) async fn small_body(
        &self,
        head: &Head,
        body: Body,
        max_bytes: u32,
    ) -> Result<(Bytes, SemaphorePermit<'_>), HttpError> {
        let announced = head
            .content_length()
            .and_then(|length| u32::try_from(length).ok());
        let bytes = announced.unwrap_or(max_bytes).min(max_bytes);
        let room =
            tokio::time::timeout_at(head.caller.deadline.into(), self.forms.acquire_many(bytes))
                .await;
        let room = room
            .ok()
            .and_then(Result::ok)
            .ok_or(RegistryError::Overloaded)?;
        let read = tokio::time::timeout(
            self.options.request_deadline,
            axum::body::to_bytes(body, bytes as usize),
        )
        .await;
        let read = read.ok().and_then(Result::ok).map(|body| (body, room));
        read.ok_or_else(|| {
            bad_request(format!(
                "the body is incomplete or larger than {max_bytes} bytes"
            ))
        })
    }

    async fn form(&self, head: &Head, body: &mut Body) -> Result<Bytes, HttpError> {
        let query = head.parts.uri.query().unwrap_or_default();
        match head.parts.method {
            _ if query.len() > MAX_URI_BYTES => Err(RouteError::UriTooLong.into()),
            Method::GET => Ok(Bytes::copy_from_slice(query.as_bytes())),
            Method::POST => Ok(self
                .small_body(head, std::mem::take(body), FORM_MAX_BYTES)
                .await?
                .0),
            _ => Err(RouteError::MethodNotAllowed {
                allow: &["GET", "POST"],
            }
            .into()),
        }
    }
}

fn bad_request(message: impl ToString) -> HttpError {
    HttpError::new(
        StatusCode::BAD_REQUEST,
        ErrorCode::Unsupported,
        message.to_string(),
    )
}

/// Builds the JSON response. The token appears as both `token` and `access_token`, because clients differ in which
/// field they read.
fn response(issued: &IssuedToken) -> Response {
    let issued_at = SystemTime::UNIX_EPOCH + Duration::from_secs(issued.issued_at);
    let scopes: Vec<String> = issued.scopes.iter().map(Scope::to_string).collect();
    let body = json!({
        "token": issued.token,
        "access_token": issued.token,
        "token_type": "Bearer",
        "expires_in": issued.lifetime.as_secs(),
        "issued_at": humantime::format_rfc3339_seconds(issued_at).to_string(),
        "scope": scopes.join(" "),
    });
    let builder = http::Response::builder().header(CACHE_CONTROL, "no-store");
    lists::json_response(builder, "application/json", body.to_string())
}
