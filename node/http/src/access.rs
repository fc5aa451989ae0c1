//! Asks the `access` crate about every request under `/v2/`, and turns its refusals into challenges.

use std::sync::Arc;

use access::{Access, AccessError, Credentials, Mode, Role, Scope, Session};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::{AccessLog, Challenge};
use http::header::{AUTHORIZATION, CACHE_CONTROL, USER_AGENT, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{Method, StatusCode};
use ipnet::IpNet;
use oci::{RepositoryName, Route};
use registry::{Freshness, Permit, RegistryError};
use responses::HttpError;

use super::location::Locations;
use super::peer::Peer;
use super::request::{Head, has_role};
use super::{Front, challenge, headers, token};

/// The `service` of this registry's own tokens.
const SERVICE: &str = "argosy";

/// Access control for a front.
pub struct Gate {
    /// Authenticates and decides.
    pub access: Arc<Access>,
    /// How clients are asked to log in.
    pub challenge: Challenge,
    /// Whose `X-Forwarded-For` counts.
    pub trusted_proxies: Vec<IpNet>,
    /// Which requests are logged.
    pub access_log: AccessLog,
}

/// What a route requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Valid credentials, or an anonymous token.
    Credentials,
    Catalog,
    Role(RepositoryName, Role),
    /// The role pull on any of `repositories`. The challenge names `scopes`.
    Pull {
        repositories: Vec<RepositoryName>,
        scopes: Vec<RepositoryName>,
    },
}

impl Need {
    /// No wildcard arm: a new route does not compile until it says what it needs.
    pub(super) fn of(route: &Route) -> (Need, Freshness) {
        let (repository, role, freshness) = match route {
            Route::Base => return (Need::Credentials, Freshness::Blob),
            Route::Catalog { .. } => return (Need::Catalog, Freshness::Configured),
            Route::GetBlob { repository, .. } | Route::HeadBlob { repository, .. } => {
                (repository, Role::Pull, Freshness::Blob)
            }
            Route::GetManifest {
                repository,
                reference,
            }
            | Route::HeadManifest {
                repository,
                reference,
            } => (repository, Role::Pull, Freshness::of(reference)),
            Route::ListTags { repository, .. } | Route::ListReferrers { repository, .. } => {
                (repository, Role::Pull, Freshness::Configured)
            }
            Route::StartUpload { repository, .. }
            | Route::UploadStatus { repository, .. }
            | Route::AppendUpload { repository, .. }
            | Route::FinishUpload { repository, .. }
            | Route::PutManifest { repository, .. } => {
                (repository, Role::Create, Freshness::Recent)
            }
            Route::CancelUpload { repository, .. } => {
                (repository, Role::Create, Freshness::Current)
            }
            Route::DeleteBlob { repository, .. } | Route::DeleteManifest { repository, .. } => {
                (repository, Role::Maintain, Freshness::Current)
            }
        };
        (Need::Role(repository.clone(), role), freshness)
    }

    fn check(&self, session: &Session) -> Result<(), AccessError> {
        match self {
            Need::Credentials => Ok(()),
            Need::Catalog => session.catalog().map(drop),
            Need::Role(repository, role) => session.require(repository, *role),
            Need::Pull { repositories, .. } => {
                let checks = repositories
                    .iter()
                    .map(|name| session.require(name, Role::Pull));
                // A token with the right scope may still help.
                let rank = |check: &Result<(), AccessError>| match check {
                    Ok(()) => 2,
                    Err(AccessError::InsufficientScope) if self.names_its_repositories() => 1,
                    Err(_) => 0,
                };
                checks
                    .max_by_key(rank)
                    .unwrap_or(Err(AccessError::LoginRequired))
            }
        }
    }

    fn names_its_repositories(&self) -> bool {
        matches!(self, Need::Pull { repositories, scopes } if repositories == scopes)
    }

    fn scopes(&self) -> Vec<Scope> {
        match self {
            Need::Credentials => Vec::new(),
            Need::Catalog => vec![Scope::catalog()],
            Need::Role(repository, role) => vec![Scope::for_role(repository, *role)],
            Need::Pull { scopes, .. } => scopes
                .iter()
                .map(|name| Scope::for_role(name, Role::Pull))
                .collect(),
        }
    }
}

/// With the referrers, where clients find signatures.
pub(super) fn is_pull(route: &Route) -> bool {
    matches!(
        route,
        Route::Base
            | Route::GetBlob { .. }
            | Route::HeadBlob { .. }
            | Route::GetManifest { .. }
            | Route::HeadManifest { .. }
            | Route::ListReferrers { .. }
    )
}

impl Front {
    /// Lets the request in or refuses it. On an open cluster `head` gets no session.
    pub(super) async fn admit(
        &self,
        head: &mut Head,
        need: &Need,
        freshness: Freshness,
    ) -> Result<(), HttpError> {
        let Some(gate) = &self.gate else {
            return Ok(());
        };
        // A header must not make a node that missed `auth enable` serve from its old state.
        if head.caller.wish.is_some() && gate.is_open()? {
            self.registry
                .refresh(&head.caller, Freshness::SinceStart)
                .await?;
        }
        if gate.is_open()? {
            return Ok(());
        }
        let refuse = |error| self.refusal(error, &head.parts, need);
        let credentials = credentials(&head.parts, &gate.access).map_err(refuse)?;
        // Clients log in only after a challenge here, even where anonymous pulls are allowed.
        if *need == Need::Credentials && !gate.is_presented(&credentials) {
            return Err(refuse(AccessError::LoginRequired));
        }
        let session = self
            .authenticate(gate, head, &credentials, need, freshness)
            .await?;
        let checked = need.check(&session);
        head.caller.subject = session.principal().to_owned();
        head.session = Some(session);
        checked.map_err(|error| self.refusal(error, &head.parts, need))?;
        if let (Need::Role(repository, role), Freshness::Recent) = (need, freshness) {
            self.permit(head, vec![(Some(repository.clone()), *role)])?;
        }
        Ok(())
    }

    /// Checks the credentials against a fresh state, and counts the request.
    pub(super) async fn authenticate(
        &self,
        gate: &Gate,
        head: &Head,
        credentials: &Credentials,
        need: &Need,
        freshness: Freshness,
    ) -> Result<Session, HttpError> {
        // At the level `tags`, the challenge that starts a pull costs no round trip this way.
        let first = if freshness == Freshness::Configured {
            Freshness::Digest
        } else {
            freshness
        };
        self.registry.refresh(&head.caller, first).await?;
        let (client, revision) = (
            Peer::client(&head.parts, &gate.trusted_proxies),
            gate.access.revision()?,
        );
        let mut session = gate.access.authenticate(credentials, client).await;
        let is_refreshed = if session
            .as_ref()
            .is_ok_and(|session| need.check(session).is_ok())
        {
            first != freshness
                && self
                    .registry
                    .refresh(&head.caller, freshness)
                    .await
                    .map(|()| true)?
        } else {
            // The account or the grant may be newer than this node's state.
            let stricter = if freshness == Freshness::Recent {
                Freshness::Current
            } else {
                Freshness::Configured
            };
            gate.is_presented(credentials) && self.catch_up(head, stricter).await
        };
        if is_refreshed && gate.access.revision()? != revision {
            session = gate.access.authenticate(credentials, client).await;
        }
        let refuse = |error| self.refusal(error, &head.parts, need);
        let session = session.map_err(refuse)?;
        gate.access
            .count_request(&session, client)
            .map_err(refuse)?;
        Ok(session)
    }

    /// Before a refusal that a newer state might not give. False without a quorum.
    pub(super) async fn catch_up(&self, head: &Head, freshness: Freshness) -> bool {
        self.registry.has_quorum() && self.registry.refresh(&head.caller, freshness).await.is_ok()
    }

    /// Checks a manifest push again when its body is in, and returns whether it may move tags.
    pub(super) async fn admit_again(
        &self,
        head: &mut Head,
        repository: &RepositoryName,
    ) -> Result<bool, HttpError> {
        let (Some(gate), Some(session)) = (&self.gate, &head.session) else {
            return Ok(true);
        };
        let need = Need::Role(repository.clone(), Role::Create);
        let current = || {
            let session = gate
                .access
                .recheck(&credentials(&head.parts, &gate.access)?, session)?;
            need.check(&session).map(|()| session)
        };
        let may_push = |session: Session| session.require(repository, Role::Push).is_ok();
        if !current().is_ok_and(may_push) {
            self.registry
                .refresh(&head.caller, Freshness::Current)
                .await?;
        }
        let may_push =
            may_push(current().map_err(|error| self.refusal(error, &head.parts, &need))?);
        let role = if may_push { Role::Push } else { Role::Create };
        self.permit(head, vec![(Some(repository.clone()), role)])?;
        Ok(may_push)
    }

    /// Has the request's write commit only while the caller has these roles. `None` stands for all repositories.
    pub(super) fn permit(
        &self,
        head: &mut Head,
        roles: Vec<(Option<RepositoryName>, Role)>,
    ) -> Result<(), HttpError> {
        let (Some(gate), Some(session)) = (&self.gate, head.session.clone()) else {
            return Ok(());
        };
        let (access, credentials) = (gate.access.clone(), credentials(&head.parts, &gate.access)?);
        head.caller.permit = Some(Permit::new(move || {
            match access.recheck(&credentials, &session) {
                Ok(now)
                    if roles
                        .iter()
                        .all(|(repository, role)| has_role(&now, repository.as_ref(), *role)) =>
                {
                    Ok(())
                }
                Err(AccessError::Unavailable(reason)) => Err(RegistryError::Internal(reason)),
                _ => Err(RegistryError::Denied(
                    "the permission was revoked during the request".to_owned(),
                )),
            }
        }));
        Ok(())
    }

    /// A request that was let in while the cluster was open may itself have brought `auth enable` to this node.
    pub(super) fn recheck_open(
        &self,
        head: &Head,
        need: &Need,
        has_failed: bool,
    ) -> Result<(), HttpError> {
        // A write that succeeded came before it in the log.
        let is_undecided = has_failed || matches!(head.parts.method, Method::GET | Method::HEAD);
        match &self.gate {
            Some(gate) if head.session.is_none() && is_undecided && !gate.is_open()? => {
                // Its credentials were never checked and may be good, as on a node that has just joined.
                let error = match credentials(&head.parts, &gate.access) {
                    Ok(credentials) if gate.is_presented(&credentials) => AccessError::Unavailable(
                        "authentication was enabled during the request".to_owned(),
                    ),
                    _ => AccessError::LoginRequired,
                };
                Err(self.refusal(error, &head.parts, need))
            }
            _ => Ok(()),
        }
    }

    /// Whether the caller may see the names of all repositories.
    pub(super) async fn may_see_everything(&self, parts: &Parts) -> bool {
        let Some(gate) = self
            .gate
            .as_ref()
            .filter(|gate| !gate.is_open().unwrap_or(false))
        else {
            return true;
        };
        let Ok(credentials) = credentials(parts, &gate.access) else {
            return false;
        };
        let session = gate
            .access
            .authenticate(&credentials, Peer::client(parts, &gate.trusted_proxies));
        session
            .await
            .is_ok_and(|session| session.has_global(Role::Pull))
    }

    pub(super) fn refusal(&self, error: AccessError, parts: &Parts, need: &Need) -> HttpError {
        let problem = match error {
            AccessError::BadCredentials(_) => ",error=\"invalid_token\"",
            AccessError::InsufficientScope => ",error=\"insufficient_scope\"",
            _ => "",
        };
        let refusal = HttpError::from(error);
        let Some(gate) = self
            .gate
            .as_ref()
            .filter(|_| refusal.status() == StatusCode::UNAUTHORIZED)
        else {
            return refusal;
        };
        let own_origin = || {
            let origin = self.options.locations.origin(parts);
            origin.or_else(|| Locations::OfRequest.origin(parts))
        };
        let needs_basic = || {
            headers::text(&parts.headers, USER_AGENT.as_str()).is_some_and(challenge::needs_basic)
        };
        let target = match &gate.access.options().token_server {
            _ if gate.challenge == Challenge::Basic || parts.uri.path() == token::PATH => None,
            Some(server) => Some((server.realm.clone(), server.service.as_str())),
            None => own_origin()
                .filter(|origin| !(origin.starts_with("https://") && needs_basic()))
                .map(|origin| (origin + token::PATH, SERVICE)),
        };
        let challenge = match target {
            None => format!("Basic realm=\"{SERVICE}\""),
            Some((realm, service)) => {
                let scopes = Vec::from_iter(need.scopes().iter().map(Scope::to_string));
                let scope =
                    (!scopes.is_empty()).then(|| format!(",scope=\"{}\"", scopes.join(" ")));
                format!(
                    "Bearer realm=\"{realm}\",service=\"{service}\"{}{problem}",
                    scope.unwrap_or_default()
                )
            }
        };
        // The realm may come from the request's headers.
        refusal
            .header(WWW_AUTHENTICATE, &challenge)
            .header(CACHE_CONTROL, "no-store")
    }
}

impl Gate {
    /// An error while a configured login source is not active on the whole cluster yet.
    pub(super) fn is_open(&self) -> Result<bool, HttpError> {
        match self.access.mode()? {
            Mode::Open => Ok(true),
            Mode::Enforced => Ok(false),
            Mode::Pending => Err(AccessError::Unavailable(PENDING.to_owned()).into()),
        }
    }

    fn is_presented(&self, credentials: &Credentials) -> bool {
        match credentials {
            Credentials::None | Credentials::Session(_) => false,
            Credentials::Certificate(_) => self.access.options().certificate_login,
            Credentials::Basic { .. } | Credentials::Bearer(_) => true,
        }
    }
}

/// Why a node with a login source serves nothing.
pub const PENDING: &str =
    "authentication is not enabled yet; that needs a quorum, and every node upgraded";

/// The `Authorization` header, or else the client certificate.
pub(super) fn credentials(parts: &Parts, access: &Access) -> Result<Credentials, AccessError> {
    let malformed = || AccessError::BadCredentials("malformed Authorization header".to_owned());
    let certificate = || {
        let peer = Peer::of(parts);
        // A connection may outlive its certificate.
        let valid = peer
            .certificate
            .filter(|client| access.clock().unix_ms() < client.not_after_ms);
        valid
            .and_then(|client| client.common_name.clone())
            .map_or(Credentials::None, Credentials::Certificate)
    };
    let mut values = parts.headers.get_all(AUTHORIZATION).iter();
    let text = match (values.next(), values.next()) {
        (None, _) => return Ok(certificate()),
        (Some(value), None) => value.to_str().map_err(|_| malformed())?,
        (Some(_), Some(_)) => return Err(malformed()),
    };
    let (scheme, value) = text.split_once(' ').ok_or_else(malformed)?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Credentials::Bearer(value.trim().to_owned()));
    }
    let decoded = STANDARD
        .decode(value.trim())
        .ok()
        .filter(|_| scheme.eq_ignore_ascii_case("basic"));
    let decoded = decoded
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .ok_or_else(malformed)?;
    match decoded.split_once(':').ok_or_else(malformed)? {
        // What some clients send when they have no login.
        ("", "") => Ok(certificate()),
        (user, password) => Ok(Credentials::Basic {
            user: user.to_owned(),
            password: password.to_owned(),
        }),
    }
}

/// Says at start that the cluster is open.
pub fn warn_about_open_access(address: &str) {
    tracing::warn!(
        address,
        "anonymous access: anyone who can reach this address can push, pull and delete everything, until `clusterctl auth enable`"
    );
}
