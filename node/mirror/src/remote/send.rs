//! Sends one request: logs in, answers challenges, and waits out rate limits.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use reqwest::header::AUTHORIZATION;
use reqwest::{Method, Request, RequestBuilder, Response, StatusCode, Url};
use runtime::metrics::Counter;
use tokio::time::{Instant, timeout};

use super::auth::{Authenticator, Login};
use super::error::request_failed;
use super::link::BREAK_MAX;
use super::{IDLE_TIMEOUT, Remote, http, timed_out};
use registry::content::{ContentError, Result};

/// The maximum number of times that one request is resent after an authentication challenge or a redirect to another
/// registry.
const ROUNDS_MAX: usize = 6;
const WAITS_MAX: u32 = 10;
const WAIT_FIRST: Duration = Duration::from_millis(250);
/// The longest wait before retrying a rate-limited request. If the registry asks for more, the request fails so that
/// the caller can report it.
const WAIT_LONGEST: Duration = Duration::from_secs(60);

static REQUESTS: LazyLock<Counter<3>> = LazyLock::new(|| {
    Counter::new(
        "argosy_remote_requests_total",
        "Requests to upstreams and sync targets.",
        ["registry", "method", "status"],
    )
});

/// The backoff state of one request that received 429 responses.
#[derive(Default)]
pub(crate) struct Throttle {
    waits: u32,
}

impl Throttle {
    /// Returns the delay before the next retry, or `None` if there were too many retries or the delay is too long.
    fn next(&mut self, retry_after: Option<Duration>) -> Option<Duration> {
        let backoff = runtime::Backoff::doubled(WAIT_FIRST, self.waits, WAIT_LONGEST);
        self.waits += 1;
        let wait = retry_after.unwrap_or(backoff).max(WAIT_FIRST);
        (self.waits <= WAITS_MAX && wait <= WAIT_LONGEST).then_some(wait)
    }

    /// Sleeps before a retry if `error` is a rate limit with an acceptable delay. Otherwise returns the error.
    pub(crate) async fn wait(&mut self, error: ContentError) -> Result<()> {
        let wait = match error {
            ContentError::RateLimited(retry_after) => self.next(retry_after),
            _ => None,
        };
        tokio::time::sleep(wait.ok_or(error)?).await;
        Ok(())
    }
}

fn is_refusal(response: &Response) -> bool {
    matches!(
        response.status(),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    )
}

impl Remote {
    /// Sends an authenticated request. A background client retries after a rate limit, unless the body is a stream. It
    /// also retries GET and HEAD requests after a brief network failure.
    pub(super) async fn send(&self, request: RequestBuilder, scopes: &str) -> Result<Response> {
        let (request, mut throttle) = (
            request.build().map_err(request_failed)?,
            Throttle::default(),
        );
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let mut broke_at = None;
        loop {
            let Some(copy) = request.try_clone().filter(|_| self.is_background) else {
                return self.authorized(request, scopes).await;
            };
            match self.authorized(copy, scopes).await {
                // Retry reads during a brief network failure. A retry also helps if one of the registry's nodes has
                // just gone down, and the registry still redirects requests to it.
                Err(ContentError::Unavailable(_))
                    if is_read
                        && self.authenticator.holdoff.cause().is_none()
                        && (broke_at.is_some() || self.is_flapping())
                        && broke_at.get_or_insert_with(Instant::now).elapsed() < BREAK_MAX =>
                {
                    tokio::time::sleep(WAIT_FIRST).await;
                }
                Err(error) => throttle.wait(error).await?,
                response => return response,
            }
        }
    }

    /// Requests `/v2/` once to learn how to authenticate. A registry with public repositories may send a challenge only
    /// there, and silently give anonymous clients an incomplete catalog.
    async fn learn_challenge(&self) -> Result<()> {
        if !self.authenticator.has_login() || self.is_pinged.load(Ordering::Acquire) {
            return Ok(());
        }
        let response = self.ping().await?;
        if response.status().is_server_error() {
            return http::success(response, "/v2/").await.map(drop);
        } else if response.url().origin() != self.base.origin()
            || !self.authenticator.challenged(&response, "")?
        {
            self.authenticator.offer_password();
        }
        self.is_pinged.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns the authenticator for `url`. Credentials are sent only to the configured registry; a registry that it
    /// redirects to is accessed anonymously.
    fn authenticator_of(&self, url: &Url) -> Arc<Authenticator> {
        if url.origin() == self.base.origin() {
            return self.authenticator.clone();
        }
        let origin = url.origin().ascii_serialization();
        self.others.get(&origin).unwrap_or_else(|| {
            let authenticator = Arc::new(Authenticator::new(Login::Anonymous, url.clone()));
            self.others.insert(origin, authenticator.clone());
            authenticator
        })
    }

    /// Sends a request with the login. For a cache, a refused login is reported as `Unavailable`, so that stored images
    /// are still served.
    async fn authorized(&self, request: Request, scopes: &str) -> Result<Response> {
        match self.unless_held_off(request, scopes).await {
            Err(ContentError::Denied(cause))
                if self.is_for_cache && self.authenticator.holdoff.cause().is_some() =>
            {
                Err(ContentError::Unavailable(cause))
            }
            outcome => outcome,
        }
    }

    /// Sends a request, unless the registry has asked for a pause or has just refused the login.
    async fn unless_held_off(&self, request: Request, scopes: &str) -> Result<Response> {
        let paused_until = *self.paused_until.lock();
        if let Some(wait) =
            paused_until.and_then(|until| until.checked_duration_since(Instant::now()))
        {
            let seconds = wait.as_secs() + 1;
            return Err(ContentError::RateLimited(Some(Duration::from_secs(
                seconds,
            ))));
        }
        let holdoff = &self.authenticator.holdoff;
        holdoff.admit().map_err(ContentError::Denied)?;
        if holdoff.cause().is_some() {
            Box::pin(self.check_login()).await?;
        }
        let outcome = self.answering_challenges(request, scopes).await;
        let is_refused = match &outcome {
            Err(ContentError::RateLimited(Some(wait))) => {
                *self.paused_until.lock() = Some(Instant::now() + *wait);
                false
            }
            Err(error) => matches!(error, ContentError::Denied(_)),
            Ok(response) => is_refusal(response) && response.url().origin() == self.base.origin(),
        };
        // Registries refuse a repository in the same ways as a login. Harbor even issues a token for a wrong password.
        if is_refused && self.authenticator.has_login() {
            let _turn = self.authenticator.checking.lock().await;
            if let Some(cause) = holdoff.cause() {
                return Err(ContentError::Denied(cause));
            }
            Box::pin(self.check_login()).await?;
        }
        outcome
    }

    /// Logs in as `docker login` does, without naming a repository. Fails only if the login is refused, and remembers that.
    async fn check_login(&self) -> Result<()> {
        let attempt = async {
            let mut ping = self.small(Method::GET, self.url(""));
            if let Some(value) = self.authenticator.log_in(&self.client).await? {
                ping = ping.header(AUTHORIZATION, value);
            }
            match self.execute(ping.build().map_err(request_failed)?).await? {
                response if is_refusal(&response) => http::success(response, "/v2/").await,
                response => Ok(response),
            }
        };
        match attempt.await {
            Err(ContentError::Denied(answer)) => {
                let cause = format!("the registry refuses this cluster's login: {answer}");
                self.authenticator.holdoff.refused(&cause);
                return Err(ContentError::Denied(cause));
            }
            Ok(_) => self.authenticator.holdoff.accepted(),
            Err(_) => {}
        }
        Ok(())
    }

    /// Fails as in an outage while the registry refuses the login.
    pub(crate) fn require_login(&self) -> Result<()> {
        let cause = self.authenticator.holdoff.cause();
        cause.map_or(Ok(()), |cause| Err(ContentError::Unavailable(cause)))
    }

    async fn answering_challenges(&self, mut request: Request, scopes: &str) -> Result<Response> {
        if self.authenticator.forget_failed_challenge() {
            self.is_pinged.store(false, Ordering::Release);
        }
        self.learn_challenge().await?;
        let (mut challenged, mut rounds) = (Vec::new(), 0);
        loop {
            let again = request.try_clone().filter(|_| rounds < ROUNDS_MAX);
            if let Some(value) = self
                .authenticator_of(request.url())
                .authorization(&self.client, scopes)
                .await?
            {
                request.headers_mut().insert(AUTHORIZATION, value);
            }
            let response = self.execute(request).await?;
            let Some(mut again) = again.filter(|_| response.status() == StatusCode::UNAUTHORIZED)
            else {
                return Ok(response);
            };
            let (origin, authenticator) = (
                response.url().origin(),
                self.authenticator_of(response.url()),
            );
            let is_redirected = origin != again.url().origin();
            if is_redirected {
                again.url_mut().clone_from(response.url());
            }
            // A redirect drops the `Authorization` header. If the server that we were redirected to has challenged us
            // before, retry with the token that we cached for that server instead of handling the challenge again.
            if !(is_redirected && authenticator.was_challenged()) {
                if challenged.contains(&origin) || !authenticator.challenged(&response, scopes)? {
                    return Ok(response);
                }
                challenged.push(origin);
            }
            (request, rounds) = (again, rounds + 1);
        }
    }

    /// Requests `/v2/` once, without a login.
    pub(super) async fn ping(&self) -> Result<Response> {
        let ping = self.small(Method::GET, self.url("")).build();
        self.execute(ping.map_err(request_failed)?).await
    }

    /// Sends a request once and records it in the metrics. A 429 response is returned as an error.
    pub(super) async fn execute(&self, mut request: Request) -> Result<Response> {
        request.headers_mut().extend(self.headers.clone());
        let (method, limit) = (
            request.method().clone(),
            request.timeout().map_or(IDLE_TIMEOUT, |_| Duration::MAX),
        );
        let outcome = timeout(limit, http::execute(&self.client, request))
            .await
            .map_err(timed_out)
            .flatten();
        let status = outcome.as_ref().ok().map(Response::status);
        match status {
            Some(_) => self.link.note_heard(),
            None => self.link.note_broken(),
        }
        REQUESTS.add(
            [
                self.base.authority(),
                method.as_str(),
                status.as_ref().map_or("none", StatusCode::as_str),
            ],
            1,
        );
        match outcome? {
            response if response.status() == StatusCode::TOO_MANY_REQUESTS => {
                Err(ContentError::RateLimited(http::retry_after(&response)))
            }
            response => Ok(response),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_follow_the_hint_or_grow_and_end() {
        let mut throttle = Throttle::default();
        let waits = Vec::from_iter(std::iter::from_fn(|| throttle.next(None)));
        assert_eq!(
            (waits.len(), waits[1], waits[9]),
            (10, 2 * WAIT_FIRST, WAIT_LONGEST)
        );
        let hinted = |seconds| Throttle::default().next(Some(Duration::from_secs(seconds)));
        assert_eq!(
            [0, 7, 3600].map(hinted),
            [Some(WAIT_FIRST), Some(Duration::from_secs(7)), None]
        );
    }
}
