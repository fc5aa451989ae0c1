//! Authorizes every request under `/v2/` with the `access` crate, and turns failures into `WWW-Authenticate`
//! challenges.

use access::{Access, AccessError, Credentials, Role, Scope, Session};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CACHE_CONTROL, USER_AGENT, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{Method, StatusCode};
use oci::{RepositoryName, Route};
use registry::{Freshness, Permit, RegistryError};
use responses::HttpError;

use super::location::Locations;
use super::peer::Peer;
use super::request::{Head, has_role};
use super::{Front, Gate, challenge, headers, token};

/// The value of the `service` parameter in a Bearer challenge, when this registry issues the tokens itself.
const SERVICE: &str = "argosy";

/// The permission that a route requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// The caller needs valid credentials, or a token that was issued to an anonymous client.
    Credentials,
    Catalog,
    Role(RepositoryName, Role),
    /// The caller needs the `pull` role on at least one of `repositories`. A 401 challenge asks for a token for the
    /// repositories in `scopes`.
    Pull {
        repositories: Vec<RepositoryName>,
        scopes: Vec<RepositoryName>,
    },
}

impl Need {
    /// Returns the permission that `route` requires, and how fresh the state must be to check it. The match has no
    /// wildcard arm, so that a new route cannot be added without a permission.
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
                // If every check fails, prefer `InsufficientScope`, because the client can fix that error by requesting
                // another token.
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

/// Returns true if the route is part of an image pull. Listing referrers counts, because clients use it to find
/// signatures.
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
    /// Authenticates and authorizes a request, and stores its session in `head`. If authentication is disabled, allows
    /// the request without a session.
    pub(super) async fn admit(
        &self,
        head: &mut Head,
        need: &Need,
        freshness: Freshness,
    ) -> Result<(), HttpError> {
        let Some(gate) = &self.gate else {
            return Ok(());
        };
        let mut is_open = gate.is_open_to(&head.parts);
        // Authentication may have been enabled while this node was down, or before it joined. The node must therefore
        // be up to date before it turns a client away, and have synced once before it grants a stale read.
        let needed = match &is_open {
            Ok(true) if head.caller.wish.is_some() => Some(Freshness::SinceStart),
            Err(refusal) if refusal.status() == StatusCode::FORBIDDEN => Some(Freshness::Current),
            Ok(_) | Err(_) => None,
        };
        if let Some(needed) = needed {
            self.registry.refresh(&head.caller, needed).await?;
            is_open = gate.is_open_to(&head.parts);
        }
        if is_open? {
            return Ok(());
        }
        let refuse = |error| self.refusal(error, &head.parts, need);
        let credentials = credentials(&head.parts, &gate.access).map_err(refuse)?;
        // If a request to `/v2/` has no credentials, challenge it even if anonymous pulls are allowed. Clients log in
        // only after they have received this challenge.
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

    /// Refreshes this node's state, checks the credentials, and counts the request against the caller's rate limit.
    pub(super) async fn authenticate(
        &self,
        gate: &Gate,
        head: &Head,
        credentials: &Credentials,
        need: &Need,
        freshness: Freshness,
    ) -> Result<Session, HttpError> {
        // For the first check of the credentials, require only the weaker freshness that reads by digest use. With the
        // read level `tags`, the 401 response that starts every pull then needs no round trip to the leader.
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
            // Catch up before refusing, because this node may not have applied a new account or grant yet.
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
        let session = session
            .map_err(|error| refuse(error).claimed_by(gate.access.claimed_account(credentials)))?;
        gate.access
            .count_request(&session, client)
            .map_err(|error| refuse(error).caused_by(session.principal()))?;
        Ok(session)
    }

    /// Refreshes this node's state, so that a request is not refused because of stale data. Returns false if there is
    /// no quorum or the refresh fails.
    pub(super) async fn catch_up(&self, head: &Head, freshness: Freshness) -> bool {
        self.registry.has_quorum() && self.registry.refresh(&head.caller, freshness).await.is_ok()
    }

    /// Authorizes a manifest push again after its body has been received. Returns true if the caller may overwrite
    /// existing tags.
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
        let may_push = |session: &Session| session.require(repository, Role::Push).is_ok();
        if !current().as_ref().is_ok_and(may_push) {
            self.registry
                .refresh(&head.caller, Freshness::Current)
                .await?;
        }
        let session = current().map_err(|error| self.refusal(error, &head.parts, &need))?;
        // Signing tools request no token for deletes, so the token's scope is ignored.
        head.caller.may_delete = session.is_granted(repository, Role::Maintain);
        let may_push = may_push(&session);
        let role = if may_push { Role::Push } else { Role::Create };
        self.permit(head, vec![(Some(repository.clone()), role)])?;
        Ok(may_push)
    }

    /// Attaches a check to the request, so that its write commits only if the caller still has `roles`. A repository of
    /// `None` means all repositories.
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

    /// Refuses a request that was admitted without authentication, if authentication turns out to be enabled. This can
    /// happen because the node may apply the log entry that enables authentication while it catches up to serve the
    /// request.
    pub(super) fn recheck_open(
        &self,
        head: &Head,
        need: &Need,
        has_failed: bool,
    ) -> Result<(), HttpError> {
        // A successful write needs no second check, because it was committed before authentication was enabled.
        let is_undecided = has_failed || matches!(head.parts.method, Method::GET | Method::HEAD);
        match &self.gate {
            Some(gate)
                if head.session.is_none() && is_undecided && !gate.is_open_to(&head.parts)? =>
            {
                // If the request has credentials, ask the client to retry: they were never checked and may be valid.
                // This can happen on a node that has just joined.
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
        let options = gate.access.options();
        let target = match &options.token_server {
            _ if options.asks_for_basic || parts.uri.path() == token::PATH => None,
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
        // Forbid caching, because the realm URL may be built from this client's request headers.
        refusal
            .header(WWW_AUTHENTICATE, &challenge)
            .header(CACHE_CONTROL, "no-store")
    }
}

/// Returns the credentials from the `Authorization` header, or from the client certificate if the header is absent.
pub(super) fn credentials(parts: &Parts, access: &Access) -> Result<Credentials, AccessError> {
    let malformed = || AccessError::BadCredentials("malformed Authorization header".to_owned());
    let certificate = || {
        let peer = Peer::of(parts);
        // Check expiry on every request, because the certificate may expire while the connection is open.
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
        // Some clients send an empty user name and password when they have no credentials.
        ("", "") => Ok(certificate()),
        (user, password) => Ok(Credentials::Basic {
            user: user.to_owned(),
            password: password.to_owned(),
        }),
    }
}
