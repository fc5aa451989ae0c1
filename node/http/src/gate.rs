//! Decides whether a request needs a login, and whether this node may serve it at all.

use std::sync::Arc;

use access::{Access, AccessError, Credentials, Mode};
use config::{AccessLog, Open};
use http::StatusCode;
use http::request::Parts;
use ipnet::IpNet;
use oci::ErrorCode;
use responses::HttpError;

use super::locality::{self, LastRefused};
use super::peer::Peer;

/// The error message of a node that has a login source and is waiting for the cluster to enable authentication.
pub const PENDING: &str = "authentication is not enabled yet; it will be enabled once the cluster has a quorum and \
         every node is upgraded";

/// Returns the evidence that the cluster has expelled this node, or `None` if there is none.
pub type Expulsion = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// The authenticator and access control settings of the HTTP server.
pub struct Gate {
    /// The authenticator that checks credentials and permissions.
    pub access: Arc<Access>,
    /// The cluster's settings. Requests get 503 until this node has received them.
    pub settings: Arc<admin::settings::Settings>,
    /// The clients that are served while authentication is off.
    pub open: Open,
    /// The last client that `open` has excluded.
    pub refused: LastRefused,
    /// An expelled node serves nobody, because it no longer learns of revocations.
    pub expulsion: Expulsion,
    /// The networks of the proxies whose `X-Forwarded-For` header is trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Which requests are logged.
    pub access_log: AccessLog,
}

impl Gate {
    /// Returns true if the request needs no login, and false if it needs one. Fails if this node must not serve the
    /// request, whatever its credentials are.
    pub(super) fn is_open_to(&self, parts: &Parts) -> Result<bool, HttpError> {
        if let Some(reason) = (self.expulsion)() {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return Err(HttpError::new(status, ErrorCode::Unavailable, reason).retry_later());
        }
        match self.access.mode()? {
            Mode::Open => self.require_local(parts).map(|()| true),
            Mode::Enforced => Ok(false),
            Mode::Pending => Err(AccessError::Unavailable(PENDING.to_owned()).into()),
        }
    }

    /// Fails unless the client is served while authentication is off.
    pub(super) fn require_local(&self, parts: &Parts) -> Result<(), HttpError> {
        let Some(objection) = locality::objection(self.open, parts) else {
            return Ok(());
        };
        self.refused
            .record(Peer::client(parts, &self.trusted_proxies));
        Err(locality::refusal(objection))
    }

    pub(super) fn is_presented(&self, credentials: &Credentials) -> bool {
        match credentials {
            Credentials::None | Credentials::Session(_) => false,
            Credentials::Certificate(_) => self.access.options().certificate_login,
            Credentials::Basic { .. } | Credentials::Bearer(_) => true,
        }
    }
}
