//! Converts between errors and the HTTP responses of the router.

use axum::response::Response;
use http::StatusCode;
use http::header::{ALLOW, WWW_AUTHENTICATE};
use responses::HttpError;
use responses::{headers, request_id};

pub(super) type Result<T> = std::result::Result<T, HttpError>;

/// Converts a failed response into an error. The failure may come from a handler, or from the router rejecting the
/// path, method, query or body.
pub(super) async fn of_response(mut response: Response) -> Result<Response> {
    if let Some(error) = response.extensions_mut().remove::<HttpError>() {
        return Err(error);
    }
    let (status, allow) = (
        response.status(),
        headers::text(response.headers(), ALLOW).map(str::to_owned),
    );
    match status {
        _ if !status.is_client_error() || response.extensions().get::<Rendered>().is_some() => {
            Ok(response)
        }
        StatusCode::NOT_FOUND => Err(HttpError::named(
            status,
            "NOT_FOUND",
            "there is nothing at this path",
        )),
        StatusCode::METHOD_NOT_ALLOWED => {
            Err(
                HttpError::named(status, "UNSUPPORTED", "the method is not allowed here")
                    .header(ALLOW, &allow.unwrap_or_default()),
            )
        }
        _ => {
            let reason = axum::body::to_bytes(response.into_body(), 4096)
                .await
                .unwrap_or_default();
            let status = if status == StatusCode::UNPROCESSABLE_ENTITY {
                StatusCode::BAD_REQUEST
            } else {
                status
            };
            Err(HttpError::named(
                status,
                "INVALID",
                String::from_utf8_lossy(&reason),
            ))
        }
    }
}

/// A response extension that marks a rendered page, even if the response has an error status.
#[derive(Clone)]
pub(super) struct Rendered {
    pub(super) title: String,
    /// The menu entry to highlight for this page.
    pub(super) section: &'static str,
}

/// Converts an error into a JSON response of the REST API.
pub fn for_api(mut error: HttpError) -> Response {
    if error.status() == StatusCode::UNAUTHORIZED {
        error = error.header(WWW_AUTHENTICATE, "Basic realm=\"argosy\"");
    }
    error.into_response(&request_id())
}
