//! The errors of administration as HTTP, in the body format of `/v2/`.

use admin::AdminError;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{ALLOW, WWW_AUTHENTICATE};

use crate::http::error::HttpError;
use crate::http::{headers, trace};

pub(super) type Result<T> = std::result::Result<T, HttpError>;

impl From<AdminError> for HttpError {
    fn from(error: AdminError) -> HttpError {
        let message = error.to_string();
        let (status, code) = match error {
            AdminError::LoginRequired => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            AdminError::Denied(_) | AdminError::Forbidden(_) | AdminError::AuthOff => {
                (StatusCode::FORBIDDEN, "DENIED")
            }
            AdminError::Invalid(_) | AdminError::Corrupt(_) => (StatusCode::BAD_REQUEST, "INVALID"),
            AdminError::NotFound(_) => (StatusCode::NOT_FOUND, "NOT_FOUND"),
            AdminError::Exists(_) | AdminError::Conflict | AdminError::Precondition(_) => {
                (StatusCode::CONFLICT, "CONFLICT")
            }
            AdminError::EventsGone { .. } => (StatusCode::GONE, "GONE"),
            AdminError::NoSpace(_) => (StatusCode::INSUFFICIENT_STORAGE, "UNAVAILABLE"),
            AdminError::Unavailable(_) => {
                let error = HttpError::named(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "UNAVAILABLE",
                    "the cluster is unavailable, try again",
                );
                return error.retry_later().with_internal(message);
            }
            AdminError::Throttled(error) => return error.into(),
            AdminError::Internal(_) => return internal(message),
        };
        HttpError::named(status, code, message)
    }
}

pub(super) fn internal(reason: impl ToString) -> HttpError {
    let code = oci::ErrorCode::Internal;
    HttpError::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        code,
        "an internal error occurred",
    )
    .with_internal(reason.to_string())
}

/// Only carries the error out of the router: [`of_response`] takes it back.
impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (self.status(), axum::Extension(self)).into_response()
    }
}

/// A handler's error, or the router's own refusal of a path, method, query or body.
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

/// The extension of a page that a handler has rendered, whatever its status.
#[derive(Clone)]
pub(super) struct Rendered {
    pub(super) title: String,
    /// The menu entry that it belongs to.
    pub(super) section: &'static str,
}

pub(super) fn for_api(mut error: HttpError) -> Response {
    if error.status() == StatusCode::UNAUTHORIZED {
        error = error.header(WWW_AUTHENTICATE, "Basic realm=\"argosy\"");
    }
    error.into_response(&trace::request_id())
}
