//! Converts authentication, administration and upstream errors into HTTP errors.

use access::AccessError;
use admin::AdminError;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::RETRY_AFTER;
use oci::ErrorCode;
use registry::content::ContentError;

use crate::HttpError;

impl From<AccessError> for HttpError {
    fn from(error: AccessError) -> HttpError {
        let reason = error.to_string();
        let unauthorized = |message: &str| {
            HttpError::new(StatusCode::UNAUTHORIZED, ErrorCode::Unauthorized, message)
        };
        match error {
            AccessError::LoginRequired | AccessError::InsufficientScope => unauthorized(&reason),
            AccessError::BadCredentials(_) => {
                unauthorized("invalid or expired credentials").with_refusal(reason)
            }
            AccessError::Denied { .. } => {
                HttpError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, &reason)
                    .with_refusal(reason)
            }
            AccessError::Throttled { retry_after, .. } => HttpError::new(
                StatusCode::TOO_MANY_REQUESTS,
                ErrorCode::TooManyRequests,
                &reason,
            )
            .header(RETRY_AFTER, &(retry_after.as_secs() + 1).to_string())
            .with_refusal(reason),
            AccessError::Unavailable(_) => HttpError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                ErrorCode::Unavailable,
                "logins cannot be checked now, try again",
            )
            .retry_later()
            .with_internal(reason),
        }
    }
}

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
            AdminError::Exists(_)
            | AdminError::Replaceable(_)
            | AdminError::Conflict
            | AdminError::Pending(_)
            | AdminError::Held(_)
            | AdminError::Precondition(_) => (StatusCode::CONFLICT, "CONFLICT"),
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
            AdminError::Internal(_) => return HttpError::unexpected(message),
        };
        HttpError::named(status, code, message)
    }
}

impl HttpError {
    /// Converts an upstream's error into an HTTP error. `missing` is the OCI error code to use if the content was not
    /// found.
    pub fn of_upstream(error: ContentError, missing: ErrorCode) -> HttpError {
        let message = error.to_string();
        match error {
            ContentError::NotFound(_) => HttpError::new(StatusCode::NOT_FOUND, missing, message),
            ContentError::Denied(_) => {
                HttpError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, message)
            }
            ContentError::RateLimited(wait) => HttpError::new(
                StatusCode::TOO_MANY_REQUESTS,
                ErrorCode::TooManyRequests,
                message,
            )
            .header(
                RETRY_AFTER,
                &wait.map_or(60, |wait| wait.as_secs()).to_string(),
            ),
            ContentError::Invalid(_) => {
                HttpError::new(StatusCode::BAD_GATEWAY, ErrorCode::Unavailable, message)
            }
            ContentError::Unavailable(_) => HttpError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                ErrorCode::Unavailable,
                message,
            )
            .retry_later(),
        }
    }
}

impl From<ContentError> for HttpError {
    fn from(error: ContentError) -> HttpError {
        HttpError::of_upstream(error, ErrorCode::NameUnknown)
    }
}

impl HttpError {
    /// Returns a 500 error. `reason` is logged but not sent to the client.
    pub fn unexpected(reason: impl ToString) -> HttpError {
        let code = ErrorCode::Internal;
        HttpError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            code,
            "an internal error occurred",
        )
        .with_internal(reason.to_string())
    }
}

/// Stores the error in the response's extensions without rendering it. The router's caller extracts the error and
/// builds the body.
impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (self.status(), axum::Extension(self)).into_response()
    }
}
