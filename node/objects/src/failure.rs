//! The kinds of failure, by HTTP status and by the provider's error code.

use std::fmt;

use http::StatusCode;
use object_store::Error;

/// MinIO's `SlowDownRead` and `SlowDownWrite` are not among them: they mean damage, or too few drives.
const THROTTLING_CODES: [&str; 4] = [
    "SlowDown",
    "ServerBusy",
    "RequestLimitExceeded",
    "TooManyRequests",
];
/// Of MinIO's disks, of its quota, and of Ceph's.
const FULL_CODES: [&str; 3] = [
    "XMinioStorageFull",
    "XMinioAdminBucketQuotaExceeded",
    "QuotaExceeded",
];
/// Some stores respond with a page of markup.
const SHOWN_CHARACTERS: usize = 600;
const MESSAGE_CHARACTERS: usize = 200;

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// There is no such object.
    Absent,
    /// This object cannot be read, while others can. Only [`Client::read`](crate::Client::read) finds that out.
    Unreadable,
    /// The store refuses the credentials or the request.
    Denied,
    /// The store asks for fewer requests.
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

    /// Whether it is about one object. The others say nothing about any object, and never count as loss.
    pub fn is_of_object(self) -> bool {
        matches!(self, Failure::Absent | Failure::Unreadable)
    }

    /// As a label of a metric.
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

/// Whether the store refused a write for lack of space or quota.
pub fn is_full(error: &Error) -> bool {
    cause::<Refusal>(error).is_some_and(Refusal::is_full)
}

/// A response that is not the store's.
#[derive(Debug, thiserror::Error)]
#[error("a proxy or another server responds with a page of its own instead of the store")]
pub(crate) struct Page {
    /// A proxy may also put its page in place of the store's own 404.
    pub(crate) is_not_found: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("{path} is unreadable, while other objects can be read")]
pub(crate) struct Unreadable {
    pub(crate) path: String,
    pub(crate) source: Error,
}

/// An error response. The library keeps the status of its own errors private.
#[derive(Debug, thiserror::Error)]
pub struct Refusal {
    status: StatusCode,
    code: String,
    message: String,
    /// It was an upload to S3 without a checksum.
    pub(crate) lacks_checksum: bool,
}

impl Refusal {
    /// Keeps only the code and the message of an XML body: the rest may repeat the request, with its session token.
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
        self.status == StatusCode::INSUFFICIENT_STORAGE || FULL_CODES.contains(&&*self.code)
    }

    pub(crate) fn failure(&self) -> Failure {
        if self.status == StatusCode::TOO_MANY_REQUESTS || THROTTLING_CODES.contains(&&*self.code) {
            Failure::Throttled
        } else if self.status.is_server_error()
            || self.status == StatusCode::REQUEST_TIMEOUT
            // S3 sends it with 400, for an upload that stalled.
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

/// An error and its causes on one line, without repetitions.
pub fn describe(error: &Error) -> String {
    let mut text = match error {
        Error::Generic { source, .. } => source.to_string(),
        _ => error.to_string(),
    };
    if let Some(cause) = trust::Cause::behind(error) {
        // First, because the line is cut.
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
        Failure::Denied => "the store denies the request: ",
        Failure::Throttled => "the store is throttling requests: ",
        _ => "",
    };
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    let line = input::without_logins(&line);
    format!("{kind}{line:.SHOWN_CHARACTERS$}")
}
