//! Classifies object store errors by their HTTP status and the provider's error code.

use std::fmt;

use http::StatusCode;
use object_store::Error;

/// The error codes that mean throttling. MinIO's `SlowDownRead` and `SlowDownWrite` are excluded, because they mean
/// corrupt data or too few drives.
const THROTTLING_CODES: [&str; 4] = [
    "SlowDown",
    "ServerBusy",
    "RequestLimitExceeded",
    "TooManyRequests",
];
/// The error codes for a full store: MinIO's full disk, MinIO's bucket quota, and Ceph's quota.
const FULL_CODES: [&str; 3] = [
    "XMinioStorageFull",
    "XMinioAdminBucketQuotaExceeded",
    "QuotaExceeded",
];
/// Garage refuses a write over its quota with the code `AccessDenied`, so only the message distinguishes a full
/// bucket from a missing permission. This is the one place that matches the text of a store's message.
const GARAGE_QUOTA_TEXTS: [&str; 2] = ["Bucket size quota is reached", "Object quota is reached"];
/// The error codes of S3 and Azure for an object that a lifecycle rule has moved to an offline storage class.
const ARCHIVED_CODES: [&str; 2] = ["InvalidObjectState", "BlobArchived"];
/// The maximum length of an error description. Some stores respond with a whole HTML page.
const SHOWN_CHARACTERS: usize = 600;
const MESSAGE_CHARACTERS: usize = 200;

/// The category of a failed object store request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// There is no such object.
    Absent,
    /// This object is archived, or it cannot be read although other objects can. Only
    /// [`Client::read`](crate::Client::read) detects the second case.
    Unreadable,
    /// The store refuses the credentials or the request.
    Denied,
    /// The store is throttling requests.
    Throttled,
    /// The store fails, or cannot be reached.
    Down,
}

impl Failure {
    /// Classifies an error of a [`Client`](crate::Client).
    pub fn of(error: &Error) -> Failure {
        match error {
            Error::NotFound { .. } => Failure::Absent,
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => Failure::Denied,
            _ if cause::<Unreadable>(error).is_some() => Failure::Unreadable,
            _ => cause::<Refusal>(error).map_or(Failure::Down, Refusal::failure),
        }
    }

    /// Returns true if the failure concerns one object rather than the whole store. Only these failures may be treated
    /// as data loss.
    pub fn is_of_object(self) -> bool {
        matches!(self, Failure::Absent | Failure::Unreadable)
    }

    /// Returns the name that is used as a metric label.
    pub fn name(self) -> &'static str {
        match self {
            Failure::Absent => "absent",
            Failure::Unreadable => "unreadable",
            Failure::Denied => "denied",
            Failure::Throttled => "throttled",
            Failure::Down => "down",
        }
    }
}

fn causes(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(error), |cause| cause.source())
}

pub(crate) fn cause<T: std::error::Error + 'static>(error: &Error) -> Option<&T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// Returns true if the store refused a write because it is out of space or quota.
pub fn is_full(error: &Error) -> bool {
    cause::<Refusal>(error).is_some_and(Refusal::is_full)
}

/// Returns true if the store refused a read because the object is in an offline storage class.
pub(crate) fn is_archived(error: &Error) -> bool {
    cause::<Refusal>(error).is_some_and(|refusal| refusal.failure() == Failure::Unreadable)
}

/// The error for a response that came from a proxy or another web server instead of the object store.
#[derive(Debug, thiserror::Error)]
#[error(
    "the response is a web page from a proxy or another server, and did not come from the object \
     store"
)]
pub(crate) struct Page {
    /// True if the status was 404. The object may really be absent, because a proxy can replace the store's 404
    /// response with its own page.
    pub(crate) is_not_found: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("{path} is unreadable, while other objects can be read")]
pub(crate) struct Unreadable {
    pub(crate) path: String,
    pub(crate) source: Error,
}

/// An HTTP error response from the store. This type exists because `object_store` does not expose the status code of
/// its errors.
#[derive(Debug, thiserror::Error)]
pub struct Refusal {
    status: StatusCode,
    code: String,
    message: String,
    /// True if the failed request was an upload without an S3 checksum header.
    pub(crate) lacks_checksum: bool,
}

impl Refusal {
    /// Parses an error response. Only the code and message of an XML body are kept, because the rest may echo the
    /// request, including its session token.
    pub fn new(status: StatusCode, body: &str) -> Refusal {
        let element = |name: &str| {
            let (_, rest) = body.split_once(&format!("<{name}>"))?;
            rest.split('<').next()
        };
        let code = element("Code");
        let message = code.map_or(body, |_| element("Message").unwrap_or_default());
        Refusal {
            status,
            code: format!("{:.64}", code.unwrap_or_default()),
            message: format!("{message:.MESSAGE_CHARACTERS$}"),
            lacks_checksum: false,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        let names_quota = || {
            GARAGE_QUOTA_TEXTS
                .iter()
                .any(|text| self.message.contains(text))
        };
        self.status == StatusCode::INSUFFICIENT_STORAGE
            || FULL_CODES.contains(&&*self.code)
            || (self.code == "AccessDenied" && names_quota())
    }

    pub(crate) fn failure(&self) -> Failure {
        if self.status == StatusCode::TOO_MANY_REQUESTS || THROTTLING_CODES.contains(&&*self.code) {
            Failure::Throttled
        } else if ARCHIVED_CODES.contains(&&*self.code) {
            Failure::Unreadable
        } else if self.status.is_server_error()
            || self.status == StatusCode::REQUEST_TIMEOUT
            // S3 reports a stalled upload with this code and status 400.
            || self.code == "RequestTimeout"
        {
            Failure::Down
        } else {
            Failure::Denied
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.status, self.code, self.message)?;
        if self.lacks_checksum && matches!(&*self.code, "InvalidRequest" | "MissingContentMD5") {
            f.write_str(
                " (with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256, or checksum_algorithm=sha256 in bucket.options)",
            )?;
        }
        Ok(())
    }
}

/// Formats an error and its causes on one line, omitting repeated text.
pub fn describe(error: &Error) -> String {
    let mut text = match error {
        Error::Generic { source, .. } => source.to_string(),
        _ => error.to_string(),
    };
    if let Some(cause) = trust::Cause::behind(error) {
        // Put the TLS explanation first, because the line may be truncated.
        text = format!("{} ({text})", cause.explain(trust::web::NAME_THE_CA));
    } else {
        for cause in causes(error).map(ToString::to_string) {
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
    }
    let kind = match Failure::of(error) {
        _ if is_full(error) => "the store is full: ",
        _ if is_archived(error) => {
            "the object is archived, so restore it or change the store's lifecycle rules: "
        }
        Failure::Denied => "the store denies the request: ",
        Failure::Throttled => "the store is throttling requests: ",
        _ => "",
    };
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    let line = input::without_logins(&line);
    format!("{kind}{line:.SHOWN_CHARACTERS$}")
}
