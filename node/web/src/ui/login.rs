//! UI handlers for logging in, by password or single sign-on, and for logging out.

use access::{AccessError, Credentials, Session, SsoAttempt};
use askama::Template;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use http::request::Parts;
use responses::{HttpError, Refusal};
use serde::Deserialize;

use super::page::{page, redirect, set_cookie};
use crate::call::{self, Call, SESSION_COOKIE};
use crate::error::Result;

const SSO_COOKIE: &str = "argosy_sso";
const SSO_SECONDS: u64 = 600;
/// The principal that the access log shows for a failed login, which would otherwise be logged as anonymous.
const UNKNOWN: &str = "unknown";
const CALLBACK: &str = "/ui/login/callback";

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/login", get(form).post(login))
        .route("/ui/login/sso", get(start_sso))
        .route(CALLBACK, get(finish_sso))
        .route("/ui/logout", post(logout))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    user: String,
    password: String,
    next: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Callback {
    state: String,
    code: String,
    error: Option<String>,
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    user: &'a str,
    next: &'a str,
    has_sso: bool,
    problem: &'a str,
}

/// Returns `next` if it is a page of this UI, and the start page otherwise. This prevents an open redirect after login.
pub(super) fn local(next: &str) -> &str {
    let is_page = next.starts_with("/ui/") && !next.starts_with("/ui/login") && next.len() <= 1024;
    if is_page && next.bytes().all(|byte| byte.is_ascii_graphic()) {
        next
    } else {
        "/ui/"
    }
}

fn login_page(call: &Call, user: &str, next: &str, problem: &str) -> Result<Response> {
    let has_sso = call.web.access.options().sso.is_some();
    page(
        "Log in",
        "login",
        &LoginPage {
            user,
            next: local(next),
            has_sso,
            problem,
        },
    )
}

async fn form(call: Extension<Call>, Query(fields): Query<Fields>) -> Result<Response> {
    if call.who.session().is_none() || call.who.is_known() {
        return Ok(Redirect::to(local(&fields.next)).into_response());
    }
    login_page(&call, "", &fields.next, "")
}

async fn login(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    // Do not check credentials while authentication is off. No login is needed, and the form could be used to guess
    // passwords.
    if call.who.session().is_none() {
        return Ok(Redirect::to("/ui/").into_response());
    }
    let credentials = Credentials::Basic {
        user: fields.user.trim().to_owned(),
        password: fields.password,
    };
    let outcome = call.authenticate(&credentials).await;
    let claimed = outcome
        .is_err()
        .then(|| call.web.access.claimed_account(&credentials))
        .flatten();
    let explain = |_: &str| "The user name or password is wrong.".to_owned();
    let mut response = conclude(&call, outcome, &fields.user, &fields.next, explain)
        .map_err(|error| error.claimed_by(claimed.clone()).caused_by(UNKNOWN))?;
    if let Some(refusal) = response.extensions_mut().remove::<Refusal>() {
        response
            .extensions_mut()
            .insert(refusal.claimed_by(claimed));
    }
    Ok(response)
}

/// Finishes a login by starting a session, or by showing the login page again. `explain` turns the reason for a
/// rejected login into the message to show.
fn conclude(
    call: &Call,
    outcome: std::result::Result<Session, AccessError>,
    user: &str,
    next: &str,
    explain: fn(&str) -> String,
) -> Result<Response> {
    let started =
        outcome.and_then(|session| Ok((call.web.access.start_session(&session)?, session)));
    match started {
        Ok((issued, session)) => {
            tracing::info!(target: "access_log", principal = session.principal(), client = %call.client, "logged in");
            let mut response = Redirect::to(local(next)).into_response();
            set_cookie(
                &mut response,
                call,
                SESSION_COOKIE,
                &issued.token,
                issued.lifetime.as_secs(),
            );
            Ok(response)
        }
        Err(AccessError::BadCredentials(reason)) => {
            tracing::info!(target: "access_log", client = %call.client, reason, "login refused");
            let page = login_page(call, user, next, &explain(&reason))?;
            let principal = Some(UNKNOWN.to_owned());
            Ok((
                StatusCode::UNAUTHORIZED,
                Extension(Refusal { reason, principal }),
                page,
            )
                .into_response())
        }
        Err(error) => Err(error.into()),
    }
}

async fn start_sso(call: Extension<Call>, Query(fields): Query<Fields>) -> Result<Response> {
    let attempt = SsoAttempt::new(format!("{}{CALLBACK}", call.origin));
    let mut response = Redirect::to(&call.web.access.sso_url(&attempt).await?).into_response();
    let value = format!(
        "{}.{}",
        attempt.seed,
        URL_SAFE_NO_PAD.encode(local(&fields.next))
    );
    set_cookie(&mut response, &call, SSO_COOKIE, &value, SSO_SECONDS);
    Ok(response)
}

async fn finish_sso(
    call: Extension<Call>,
    Query(callback): Query<Callback>,
    parts: Parts,
) -> Result<Response> {
    let started = call::cookie(&parts, SSO_COOKIE).unwrap_or_default();
    let (seed, next) = started.split_once('.').unwrap_or_default();
    let next = URL_SAFE_NO_PAD
        .decode(next)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let refused = |reason: &str| Err(AccessError::BadCredentials(reason.to_owned()));
    let outcome = match callback.error {
        _ if seed.is_empty() => {
            refused("the login took too long, or was not started in this browser")
        }
        Some(code)
            if code.len() < 64
                && code
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_') =>
        {
            refused(&format!("the provider responded with {code}"))
        }
        Some(_) => refused("the provider refused the login"),
        None => {
            let attempt = SsoAttempt {
                seed: seed.to_owned(),
                redirect_uri: format!("{}{CALLBACK}", call.origin),
            };
            call.web
                .access
                .sso_finish(&attempt, &callback.state, &callback.code)
                .await
        }
    };
    let mut response = conclude(&call, outcome, "", &next.unwrap_or_default(), |reason| {
        format!("Single sign-on failed: {reason}.")
    })?;
    set_cookie(&mut response, &call, SSO_COOKIE, "", 0);
    Ok(response)
}

/// Logs the user out. The session cookie is cleared even if the cluster fails to revoke the session.
async fn logout(call: Extension<Call>) -> Result<Response> {
    let notice = match call.services.admin.logout(&call.who).await {
        Ok(()) => "You are logged out.",
        Err(error) => {
            tracing::warn!(%error, "failed to record a logout");
            "This browser is logged out, but the cluster could not record the logout. Any copy of \
             the session cookie stays valid until it expires."
        }
    };
    let mut response = redirect::<HttpError>(&call, "/ui/login", Ok(notice.to_owned()))?;
    set_cookie(&mut response, &call, SESSION_COOKIE, "", 0);
    Ok(response)
}
