//! Connects to the registry's HTTP port with a user's login. Calls use gRPC-Web over HTTP/1.1, so that they pass
//! through any load balancer.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION};
use http::{HeaderValue, StatusCode};
use http_body_util::{BodyExt as _, Full};
use reqwest::Url;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_web::{GrpcWebCall, GrpcWebClientLayer};
use tower::{Layer as _, ServiceExt as _};

use super::{CommandError, Connection};

/// The error code of a request that was never sent.
pub(super) const UNREACHABLE: &str = "UNREACHABLE";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The response timeout for requests that have a gRPC deadline. Requests without a deadline, such as bulk deletes, may
/// run for any length of time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const REPLY_MAX_BYTES: usize = 256 << 20;

#[derive(Clone, Debug)]
pub(crate) struct Server {
    /// The scheme, host and port of the registry's URL.
    pub(crate) origin: String,
    http: reqwest::Client,
    authorization: Option<HeaderValue>,
    has_ca: bool,
}

/// Parses a URL typed by the user and returns its origin. The default scheme is HTTPS.
pub(crate) fn origin(text: &str) -> Result<String, CommandError> {
    let text = text.trim();
    let url = Url::parse(&if text.contains("://") {
        text.to_owned()
    } else {
        format!("https://{text}")
    });
    let is_plain = |url: &Url| {
        let has_path = !matches!(url.path().trim_end_matches('/'), "" | "/v2" | "/ui");
        matches!(url.scheme(), "http" | "https")
            && !has_path
            && url.username().is_empty()
            && url.password().is_none()
    };
    let url = url.ok().filter(is_plain);
    url.map(|url| url.origin().ascii_serialization())
        .ok_or_else(|| {
            CommandError::Usage(
                "expected a server such as https://registry.example.com, without a path, user \
                 name or password"
                    .to_owned(),
            )
        })
}

/// Returns true if requests to this [`origin`] would leave the machine unencrypted.
pub(crate) fn is_exposed(origin: &str) -> bool {
    Url::parse(origin).is_ok_and(|url| {
        let host = url.host_str().unwrap_or_default();
        let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        let is_local = address.map_or(host == "localhost", |address| address.is_loopback());
        url.scheme() == "http" && !is_local
    })
}

impl Server {
    /// Creates a client for `origin`. `authorization` is the value of the `Authorization` header. `ca_pem` contains CA
    /// certificates to trust, and may be empty.
    pub(crate) fn new(
        origin: String,
        authorization: Option<String>,
        ca_pem: &str,
    ) -> Result<Server, CommandError> {
        let usage = |text: String| CommandError::Usage(text);
        let authorities = Some(ca_pem)
            .filter(|pem| !pem.is_empty())
            .map(|pem| trust::pem::certificates(pem.as_bytes()));
        let authorities = authorities
            .transpose()
            .map_err(|error| usage(format!("the CA file is invalid: {error}")))?;
        let http = trust::web::client(&authorities.unwrap_or_default())
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .build();
        let mut authorization = authorization
            .map(HeaderValue::try_from)
            .transpose()
            .map_err(|_| usage("the token is malformed".to_owned()))?;
        authorization
            .iter_mut()
            .for_each(|value| value.set_sensitive(true));
        Ok(Server {
            origin,
            http: http.map_err(|error| usage(error.to_string()))?,
            authorization,
            has_ca: !ca_pem.is_empty(),
        })
    }

    /// Returns a connection. If `relay_to` is set, the node that receives a call relays it to the member with that ID.
    pub(super) fn connection(&self, relay_to: Option<u64>) -> Connection {
        let server = self.clone();
        let post = tower::service_fn(move |request| server.clone().post(request, relay_to));
        let calls = GrpcWebClientLayer::new()
            .layer(post)
            .map_response(|response| response.map(Body::new));
        Connection::new(calls.map_err(Into::into))
    }

    async fn post(
        self,
        request: http::Request<GrpcWebCall<Body>>,
        relay_to: Option<u64>,
    ) -> Result<http::Response<Full<Bytes>>, Status> {
        let (parts, body) = request.into_parts();
        let url = format!(
            "{}{}{}",
            self.origin,
            proto::GRPC_WEB_PREFIX,
            parts.uri.path()
        );
        let mut post = self
            .http
            .post(url)
            .header(CONTENT_TYPE, "application/grpc-web+proto")
            .body(body.collect().await?.to_bytes());
        if let Some(value) = &self.authorization {
            post = post.header(AUTHORIZATION, value);
        }
        if let Some(id) = relay_to {
            post = post.header(proto::RELAY_HEADER, id);
        }
        if parts.headers.contains_key("grpc-timeout") {
            post = post.timeout(REPLY_TIMEOUT);
        }
        let mut response = post.send().await.map_err(|error| self.failure(&error))?;
        let mut body = Vec::new();
        while let Some(chunk) = response
            .chunk()
            .await
            .map_err(|error| self.failure(&error))?
        {
            body.extend_from_slice(&chunk);
            if body.len() > REPLY_MAX_BYTES {
                return Err(Status::resource_exhausted("the reply is too large"));
            }
        }
        let is_grpc = response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        if !is_grpc {
            return Err(self.refusal(&response, &body));
        }
        let mut reply = http::Response::new(Full::new(body.into()));
        *reply.headers_mut() = std::mem::take(response.headers_mut());
        Ok(reply)
    }

    fn failure(&self, error: &reqwest::Error) -> Status {
        let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| {
            error.source()
        });
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        if !error.is_connect() {
            return Status::unknown(format!("{}: {cause}; the outcome is unknown", self.origin));
        }
        let for_trust = if self.has_ca {
            "the file that was passed to `login --ca-file` does not hold the server's CA; check whether a \
             load balancer presents a different certificate"
        } else {
            "pass the server's CA certificate to `login --ca-file`, or set SSL_CERT_FILE"
        };
        let reason = match trust::Cause::behind(error) {
            Some(known) => known.explain(for_trust),
            None => format!("{cause:.100}"),
        };
        let mut status = Status::unavailable(format!("{}: {reason}", self.origin));
        status.metadata_mut().insert(
            proto::error_code::KEY,
            MetadataValue::from_static(UNREACHABLE),
        );
        status
    }

    /// Converts an HTTP response that is not gRPC into an error status. Such a response comes from a node that rejected
    /// the request early, or from another server, such as a proxy.
    fn refusal(&self, response: &reqwest::Response, body: &[u8]) -> Status {
        let (origin, status) = (&self.origin, response.status());
        let errors: serde_json::Value = input::Limits::SMALL.json(body).unwrap_or_default();
        let said = errors["errors"][0]["message"].as_str().map_or_else(
            || format!("{origin} responded with {status}"),
            str::to_owned,
        );
        let (code, remedy) = match status {
            StatusCode::UNAUTHORIZED => (
                Code::Unauthenticated,
                format!("; run `clusterctl login {origin}`, or set CLUSTERCTL_TOKEN"),
            ),
            StatusCode::FORBIDDEN => (Code::PermissionDenied, String::new()),
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => {
                (Code::Unknown, "; the outcome is unknown".to_owned())
            }
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                (Code::Unavailable, String::new())
            }
            _ if status.is_redirection() => {
                let target = response
                    .headers()
                    .get(LOCATION)
                    .and_then(|value| Url::parse(value.to_str().ok()?).ok());
                let target = target.map(|url| {
                    format!("; log in to {} instead", url.origin().ascii_serialization())
                });
                (Code::FailedPrecondition, target.unwrap_or_default())
            }
            _ if status.is_success()
                || matches!(
                    status,
                    StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED
                ) =>
            {
                (
                    Code::FailedPrecondition,
                    "; check that this is an Argosy registry. If a proxy is in front of the \
                     registry, it must forward requests for /api/"
                        .to_owned(),
                )
            }
            _ => (Code::FailedPrecondition, String::new()),
        };
        Status::new(code, said + &remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_http_to_another_machine_is_exposed() {
        for origin in [
            "http://registry.example.com",
            "http://10.0.0.1:5000",
            "http://localhost.example",
        ] {
            assert!(is_exposed(origin), "{origin}");
        }
        for origin in [
            "https://10.0.0.1",
            "http://localhost:5000",
            "http://127.0.0.2",
            "http://[::1]:5000",
        ] {
            assert!(!is_exposed(origin), "{origin}");
        }
    }

    #[test]
    fn a_server_is_https_unless_it_says_otherwise() {
        for (typed, wanted) in [
            ("Registry.example.com", "https://registry.example.com"),
            (
                " https://registry.example.com:443/v2/ ",
                "https://registry.example.com",
            ),
            ("localhost:5000", "https://localhost:5000"),
            ("http://[::1]:5000/", "http://[::1]:5000"),
        ] {
            assert_eq!(origin(typed).unwrap(), wanted);
        }
        for typed in ["", "ftp://a", "a/shop/api", "https://ann:hunter2@a"] {
            assert!(!origin(typed).unwrap_err().to_string().contains("hunter2"));
        }
    }
}
