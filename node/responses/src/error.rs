//! THE mapping from what can go wrong to HTTP: status, code of the spec, message, detail, headers.

use axum::body::Body;
use axum::response::Response;
use http::StatusCode;
use http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER};
use metadata::log::LogError;
use oci::{Digest, ErrorCode, ParseError, RouteError};
use registry::error::RegistryError;
use runtime::RequestScope;
use serde_json::{Value, json};

use crate::Fault;
use crate::headers::{DOCKER_CONTENT_DIGEST, value};

/// Seconds a client should wait before it tries again.
const RETRY_AFTER_SECONDS: u64 = 1;

/// The extension of an error response that names its code.
#[derive(Clone, Copy)]
pub struct Failure(pub &'static str);

/// The ID of the request that is being served.
pub fn request_id() -> String {
    RequestScope::current().map_or_else(String::new, |scope| scope.id().to_owned())
}

/// The reason why access was refused, for the access log. A handler whose response does not show the refusal as an error adds
/// this as a response extension.
#[derive(Clone, Debug, Default)]
pub struct Refusal {
    /// The reason, which may say more than the client is told.
    pub reason: String,
    /// The authenticated account, if the request was refused before it had a session. A failed UI login sets `unknown`.
    pub principal: Option<String>,
}

impl Refusal {
    /// Adds the account that the caller claimed to be, unless the reason names it already.
    #[must_use]
    pub fn claimed_by(mut self, account: Option<String>) -> Refusal {
        if let Some(account) =
            account.filter(|account| !self.reason.split(' ').any(|word| word == account))
        {
            self.reason += &format!("; the login was for {account}");
        }
        self
    }
}

/// An answer that is an error.
#[derive(Clone, Debug)]
pub struct HttpError {
    status: StatusCode,
    errors: Vec<(&'static str, String, Value)>,
    headers: Vec<(http::HeaderName, http::HeaderValue)>,
    /// What only the log may know.
    internal: Option<String>,
    /// Why access was refused, for the access log.
    refusal: Option<Box<Refusal>>,
    fault: Option<Box<Fault>>,
}

impl HttpError {
    /// One error without detail.
    pub fn new(status: StatusCode, code: ErrorCode, message: impl Into<String>) -> HttpError {
        HttpError::named(status, code.as_str(), message)
    }

    /// With a code that the distribution specification does not have.
    pub fn named(status: StatusCode, code: &'static str, message: impl Into<String>) -> HttpError {
        HttpError {
            status,
            errors: vec![(code, message.into(), Value::Null)],
            headers: Vec::new(),
            internal: None,
            refusal: None,
            fault: None,
        }
    }

    /// Sets the detail of its first error.
    pub fn detail(mut self, detail: Value) -> HttpError {
        if let Some(first) = self.errors.first_mut() {
            first.2 = detail;
        }
        self
    }

    /// Appends a reason to the message.
    pub fn because(mut self, reason: &str) -> HttpError {
        if let Some((_, message, _)) = self.errors.first_mut() {
            *message = format!("{message}: {reason}");
        }
        self
    }

    /// Adds a header to the answer.
    pub fn header(mut self, name: http::HeaderName, text: &str) -> HttpError {
        self.headers.push((name, value(text)));
        self
    }

    /// Adds text for the log alone.
    pub fn with_internal(mut self, reason: String) -> HttpError {
        self.internal = Some(reason);
        self
    }

    /// Adds the reason for the access log.
    pub fn with_refusal(mut self, reason: String) -> HttpError {
        self.refusal = Some(Box::new(Refusal {
            reason,
            principal: None,
        }));
        self
    }

    /// Adds the account that a failed login was for to the logged reason. Does nothing unless access was refused.
    #[must_use]
    pub fn claimed_by(mut self, account: Option<String>) -> HttpError {
        self.refusal = self
            .refusal
            .map(|refusal| Box::new(refusal.claimed_by(account)));
        self
    }

    /// Sets the principal that the access log shows for this request. Does nothing unless access was refused.
    #[must_use]
    pub fn caused_by(mut self, principal: &str) -> HttpError {
        if let Some(refusal) = &mut self.refusal {
            refusal.principal = Some(principal.to_owned());
        }
        self
    }

    /// Returns the account that [`HttpError::caused_by`] has recorded.
    pub fn principal(&self) -> Option<&str> {
        self.refusal.as_ref()?.principal.as_deref()
    }

    /// The code of its first error.
    pub fn code(&self) -> &'static str {
        self.errors.first().map_or("", |(code, ..)| code)
    }

    /// What the client may read.
    pub fn message(&self) -> &str {
        self.errors.first().map_or("", |(_, message, _)| message)
    }

    /// Why access was refused, for the access log.
    pub fn refusal(&self) -> Option<&str> {
        self.refusal.as_ref().map(|refusal| refusal.reason.as_str())
    }

    /// Set if the cluster is to blame.
    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_deref()
    }

    /// Adds `Retry-After`.
    pub fn retry_later(self) -> HttpError {
        self.header(RETRY_AFTER, &RETRY_AFTER_SECONDS.to_string())
    }

    /// The HTTP status.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// The text for the log, when there is more than the client may see.
    pub fn internal(&self) -> Option<&str> {
        self.internal.as_deref()
    }

    /// The errors as the specification writes them. 5xx carry the request id and no other detail.
    pub fn body(&self, request_id: &str) -> String {
        let errors: Vec<Value> = self
            .errors
            .iter()
            .map(|(code, message, detail)| {
                let mut error = json!({ "code": code, "message": message });
                if self.status.is_server_error() {
                    error["detail"] = json!({ "request_id": request_id });
                } else if !detail.is_null() {
                    error["detail"] = detail.clone();
                }
                error
            })
            .collect();
        json!({ "errors": errors }).to_string()
    }

    /// The answer.
    pub fn into_response(self, request_id: &str) -> Response {
        let mut response = Response::new(Body::from(self.body(request_id)));
        *response.status_mut() = self.status;
        response.extensions_mut().insert(Failure(self.code()));
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            http::HeaderValue::from_static("application/json"),
        );
        for (name, value) in self.headers {
            headers.append(name, value);
        }
        response
    }
}

impl From<RouteError> for HttpError {
    fn from(error: RouteError) -> HttpError {
        let message = error.to_string();
        let bad = StatusCode::BAD_REQUEST;
        match error {
            RouteError::NotFound => {
                HttpError::new(StatusCode::NOT_FOUND, ErrorCode::Unsupported, message)
            }
            RouteError::NameInvalid(_) => HttpError::new(bad, ErrorCode::NameInvalid, message),
            RouteError::DigestInvalid(_) => HttpError::new(bad, ErrorCode::DigestInvalid, message),
            RouteError::TagInvalid(_) => HttpError::new(bad, ErrorCode::TagInvalid, message),
            RouteError::UploadInvalid => {
                HttpError::new(StatusCode::NOT_FOUND, ErrorCode::BlobUploadUnknown, message)
            }
            RouteError::MethodNotAllowed { allow } => HttpError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                ErrorCode::Unsupported,
                message,
            )
            .header(ALLOW, &allow.join(", ")),
            RouteError::PageInvalid(_) => {
                HttpError::new(bad, ErrorCode::PaginationNumberInvalid, message)
            }
            RouteError::TooManyTags => {
                HttpError::new(StatusCode::URI_TOO_LONG, ErrorCode::TagInvalid, message)
            }
            RouteError::QueryInvalid { .. } => HttpError::new(bad, ErrorCode::Unsupported, message),
            RouteError::UriTooLong => {
                HttpError::new(StatusCode::URI_TOO_LONG, ErrorCode::NameInvalid, message)
            }
        }
    }
}

/// A header that cannot be read.
impl From<ParseError> for HttpError {
    fn from(error: ParseError) -> HttpError {
        let message = error.to_string();
        let code = match error {
            ParseError::Algorithm { .. } | ParseError::Digest { .. } => ErrorCode::DigestInvalid,
            ParseError::RepositoryName { .. } => ErrorCode::NameInvalid,
            ParseError::Tag { .. } => ErrorCode::TagInvalid,
            ParseError::MediaType { .. }
            | ParseError::Manifest { .. }
            | ParseError::ManifestSchemaOne => ErrorCode::ManifestInvalid,
            ParseError::UploadId => ErrorCode::BlobUploadUnknown,
            ParseError::ContentRange { .. } => ErrorCode::BlobUploadInvalid,
            ParseError::Page { .. } => ErrorCode::PaginationNumberInvalid,
        };
        HttpError::new(StatusCode::BAD_REQUEST, code, message)
    }
}

/// Status and code of each error.
fn status_and_code(error: &RegistryError) -> (StatusCode, ErrorCode) {
    match error {
        RegistryError::RepositoryUnknown => (StatusCode::NOT_FOUND, ErrorCode::NameUnknown),
        RegistryError::BlobUnknown(_) | RegistryError::BlobLost(_) => {
            (StatusCode::NOT_FOUND, ErrorCode::BlobUnknown)
        }
        RegistryError::ManifestUnknown { .. } => {
            (StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown)
        }
        RegistryError::UploadUnknown => (StatusCode::NOT_FOUND, ErrorCode::BlobUploadUnknown),
        RegistryError::RangeInvalid { .. } => (
            StatusCode::RANGE_NOT_SATISFIABLE,
            ErrorCode::BlobUploadInvalid,
        ),
        RegistryError::SizeInvalid { .. } => (StatusCode::BAD_REQUEST, ErrorCode::SizeInvalid),
        RegistryError::BlobTooLarge { .. } => {
            (StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::SizeInvalid)
        }
        RegistryError::DigestInvalid => (StatusCode::BAD_REQUEST, ErrorCode::DigestInvalid),
        RegistryError::BodyInterrupted => (StatusCode::BAD_REQUEST, ErrorCode::BlobUploadInvalid),
        RegistryError::ManifestInvalid(_) | RegistryError::ReferenceSizeInvalid { .. } => {
            (StatusCode::BAD_REQUEST, ErrorCode::ManifestInvalid)
        }
        RegistryError::ManifestTooLarge { .. } => {
            (StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::ManifestInvalid)
        }
        RegistryError::ReferencesUnknown(_) | RegistryError::ReferenceDamaged(_) => {
            (StatusCode::BAD_REQUEST, ErrorCode::ManifestBlobUnknown)
        }
        RegistryError::BlobReferenced { .. } => (StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Denied),
        RegistryError::PreconditionFailed { .. } => {
            (StatusCode::PRECONDITION_FAILED, ErrorCode::Denied)
        }
        RegistryError::ReadOnly
        | RegistryError::Maintenance(_)
        | RegistryError::DeletesDisabled => {
            (StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Unsupported)
        }
        RegistryError::OverwriteDenied(_) | RegistryError::Denied(_) => {
            (StatusCode::FORBIDDEN, ErrorCode::Denied)
        }
        RegistryError::LoginRequired => (StatusCode::UNAUTHORIZED, ErrorCode::Unauthorized),
        RegistryError::Overloaded => (StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests),
        RegistryError::NoSpace => (StatusCode::INSUFFICIENT_STORAGE, ErrorCode::Unavailable),
        RegistryError::Unwritable
        | RegistryError::TooFewCopies { .. }
        | RegistryError::NodesDown(_)
        | RegistryError::OwnerUnreachable
        | RegistryError::BucketUnavailable
        | RegistryError::Unavailable(_)
        | RegistryError::BlobUnfilled(_)
        | RegistryError::ContentUnavailable(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Unavailable)
        }
        RegistryError::Internal(_) => (StatusCode::INTERNAL_SERVER_ERROR, ErrorCode::Internal),
    }
}

/// What a client may read of a status of 5xx; the rest is for the log.
fn public_message(error: &RegistryError, status: StatusCode) -> String {
    // Tell the client the cause, because a retry cannot succeed until the nodes are back or the restore has copied
    // this blob.
    if let RegistryError::NodesDown(_) | RegistryError::BlobUnfilled(_) = error {
        return error.to_string();
    }
    let message = match status {
        _ if matches!(
            error,
            RegistryError::Unavailable(LogError::NotInForce { .. })
        ) =>
        {
            "the cluster cannot do this until every node is upgraded"
        }
        StatusCode::SERVICE_UNAVAILABLE => {
            let cause =
                String::from_iter(Fault::of(error).map(|fault| format!(": {}", fault.cause)));
            let detail = match error {
                RegistryError::TooFewCopies { reached, wanted } => {
                    format!(" ({reached} of {wanted})")
                }
                RegistryError::ContentUnavailable(digest) => format!(" ({digest})"),
                _ => String::new(),
            };
            return format!("the cluster is unavailable, try again{cause}{detail}");
        }
        StatusCode::INSUFFICIENT_STORAGE => "the registry has no space left for this upload",
        _ => "an internal error occurred",
    };
    message.to_owned()
}

impl From<RegistryError> for HttpError {
    fn from(error: RegistryError) -> HttpError {
        let (status, code) = status_and_code(&error);
        let mut answer = HttpError::new(status, code, error.to_string());
        if status.is_server_error() {
            answer = HttpError::new(status, code, public_message(&error, status));
            answer.internal = Some(error.to_string());
            answer.fault = Fault::of(&error).map(Box::new);
        }
        let is_worth_a_retry = status == StatusCode::TOO_MANY_REQUESTS
            || (status.is_server_error() && status != StatusCode::INTERNAL_SERVER_ERROR);
        if is_worth_a_retry {
            answer = answer.retry_later();
        }
        match error {
            RegistryError::BlobUnknown(digest)
            | RegistryError::BlobLost(digest)
            | RegistryError::ReferenceDamaged(digest)
            | RegistryError::ReferenceSizeInvalid { digest, .. } => {
                answer.detail(json!({ "digest": digest.to_string() }))
            }
            RegistryError::ManifestUnknown { reference } => {
                answer.detail(json!({ "reference": reference }))
            }
            RegistryError::RangeInvalid { offset_bytes } => answer.header(
                http::header::RANGE,
                &crate::headers::upload_range(offset_bytes),
            ),
            RegistryError::ReferencesUnknown(digests) => references_unknown(&digests),
            RegistryError::BlobReferenced { manifest } => answer
                .detail(json!({ "manifest": manifest.to_string() }))
                .header(ALLOW, "GET, HEAD"),
            RegistryError::PreconditionFailed {
                current: Some(digest),
            } => answer.header(DOCKER_CONTENT_DIGEST, &digest.to_string()),
            RegistryError::ReadOnly
            | RegistryError::Maintenance(_)
            | RegistryError::DeletesDisabled => answer.header(ALLOW, "GET, HEAD"),
            _ => answer,
        }
    }
}

/// One error for each missing reference, as the spec asks.
fn references_unknown(digests: &[Digest]) -> HttpError {
    let message = "the manifest references content that is not in the repository";
    HttpError {
        status: StatusCode::BAD_REQUEST,
        errors: digests
            .iter()
            .map(|digest| {
                let detail = json!({ "digest": digest.to_string() });
                (
                    ErrorCode::ManifestBlobUnknown.as_str(),
                    message.to_owned(),
                    detail,
                )
            })
            .collect(),
        headers: Vec::new(),
        internal: None,
        refusal: None,
        fault: None,
    }
}
