//! The layout shared by all pages, and the notices that report the result of a form submission.

use admin::{Change, Principal};
use askama::Template;
use axum::Extension;
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cookie::{Cookie, SameSite};
use http::StatusCode;
use http::header::{CONTENT_LENGTH, SET_COOKIE};
use http::request::Parts;
use responses::Failure;
use responses::HttpError;
use responses::{headers, request_id};

use super::assets;
use crate::call::{self, Call};
use crate::draft::Refused;
use crate::error::{self, Rendered, Result};
use crate::names::Notes;

const NOTICE_COOKIE: &str = "argosy_notice";
const NOTICE_MAX_CHARS: usize = 600;

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    page: &'a Rendered,
    content: &'a str,
    /// The current user, or `None` if the request failed before the user was identified.
    who: Option<&'a Principal>,
    /// The notice to show above the page: true for a success or false for an error, and the message.
    notice: Option<(bool, String)>,
    /// Notes that tell the user how the names in the page's filters were interpreted.
    notes: Vec<String>,
    /// The banner that says that maintenance mode is on.
    maintenance: Option<String>,
    here: &'a str,
    version: &'a str,
}

impl Layout<'_> {
    fn is(&self, test: impl Fn(&Principal) -> bool) -> bool {
        self.who.is_some_and(test)
    }

    fn is_admin(&self) -> bool {
        self.is(|who| who.authorize().is_ok())
    }

    fn is_manager(&self) -> bool {
        self.is(Principal::is_manager)
    }

    fn is_auditor(&self) -> bool {
        self.is(Principal::is_auditor)
    }

    /// Returns true if the caller may open this page only as an auditor. The page then hides its forms.
    fn is_read_only(&self) -> bool {
        self.is_auditor()
            && match self.page.section {
                "access" => !self.is_admin(),
                "webhooks" => !self.is_manager(),
                _ => false,
            }
    }

    fn is_open(&self) -> bool {
        self.is(|who| who.session().is_none())
    }

    fn sees_map(&self) -> bool {
        self.is(|who| who.require_map().is_ok())
    }

    fn user(&self) -> Option<&str> {
        let name = self.who.filter(|who| who.is_known())?.name();
        Some(name.strip_prefix("user:").unwrap_or(name))
    }
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorPage<'a> {
    title: &'a str,
    status: StatusCode,
    message: &'a str,
    request_id: String,
}

/// Renders the content of a page. [`frame`] later wraps it in the shared layout.
pub(super) fn page(
    title: impl ToString,
    section: &'static str,
    content: &impl Template,
) -> Result<Response> {
    let rendered = Rendered {
        title: title.to_string(),
        section,
    };
    Ok((
        Extension(rendered),
        Html(content.render().map_err(HttpError::unexpected)?),
    )
        .into_response())
}

/// Sets a cookie that expires after `seconds`. An empty `value` removes the cookie.
pub(super) fn set_cookie(
    response: &mut Response,
    call: &Call,
    name: &str,
    value: &str,
    seconds: u64,
) {
    let cookie = Cookie::build((name, value))
        .path("/ui")
        .http_only(true)
        .secure(call.is_https && !value.is_empty())
        // `Strict` would drop the cookie when the user returns from a login provider or follows a link from another
        // site.
        .same_site(SameSite::Lax)
        .max_age(cookie::time::Duration::seconds(if value.is_empty() {
            0
        } else {
            seconds.cast_signed()
        }));
    response
        .headers_mut()
        .append(SET_COOKIE, headers::value(&cookie.to_string()));
}

/// Redirects to `path` after a form submission, and shows the result there as a notice. If a form on that same page was
/// rejected, the page is rendered again with the user's input instead.
pub(super) fn redirect<E: Into<HttpError>>(
    call: &Call,
    path: &str,
    outcome: std::result::Result<String, E>,
) -> Result<Response> {
    let is_same_page = call.posted_to.as_deref() == path.split('?').next();
    let notice = match outcome.map_err(Into::into) {
        Ok(message) => format!("+{message}"),
        Err(error)
            if is_same_page && matches!(error.status().as_u16(), 400 | 403 | 404 | 409 | 429) =>
        {
            return Ok(Extension(Refused {
                status: error.status(),
                message: error.message().to_owned(),
            })
            .into_response());
        }
        Err(error) if matches!(error.status().as_u16(), 400 | 404 | 409) => {
            format!("-{}", error.message())
        }
        Err(error) => return Err(error),
    };
    let mut response = (
        StatusCode::SEE_OTHER,
        [(http::header::LOCATION, headers::value(path))],
    )
        .into_response();
    let notice = URL_SAFE_NO_PAD.encode(String::from_iter(notice.chars().take(NOTICE_MAX_CHARS)));
    set_cookie(&mut response, call, NOTICE_COOKIE, &notice, 30);
    Ok(response)
}

/// Returns the success message `done`, followed by the warnings of the change.
pub(super) fn described(change: admin::Result<Change>, done: String) -> admin::Result<String> {
    let change = change?;
    let late = change
        .unconfirmed
        .iter()
        .map(|node| format!("node {node} has not confirmed the change yet"));
    Ok(noted(done, change.warnings.iter().cloned().chain(late)))
}

pub(super) fn noted(done: String, warnings: impl IntoIterator<Item = String>) -> String {
    warnings
        .into_iter()
        .fold(done, |text, warning| format!("{text} Note: {warning}."))
}

/// Splits a form field into its items, which are separated by commas or spaces.
pub(super) fn items(text: &str) -> Vec<String> {
    text.replace(',', " ")
        .split_whitespace()
        .map(str::to_owned)
        .collect()
}

/// Returns the placeholder for a repository pattern field: the user's own pattern if they own a team, and `team/*`
/// otherwise.
pub(super) fn example_pattern(call: &Call) -> String {
    call.who
        .teams()
        .into_iter()
        .next()
        .unwrap_or_else(|| "team/*".to_owned())
}

pub(crate) async fn frame(call: &Call, request: &Parts, outcome: Result<Response>) -> Response {
    let target = request
        .uri
        .path_and_query()
        .filter(|_| request.method.is_safe());
    let here = target.map_or("/ui/", |target| target.as_str());
    let mut response = match outcome {
        Ok(response) => response,
        Err(error) if error.status() == StatusCode::UNAUTHORIZED && call.is_identified => {
            let query = form_urlencoded::Serializer::new(String::new())
                .append_pair("next", here)
                .finish();
            return Redirect::to(&format!("/ui/login?{query}")).into_response();
        }
        Err(error) => error_page(&error).unwrap_or_else(error::for_api),
    };
    let Some(page) = response.extensions_mut().remove::<Rendered>() else {
        return response;
    };
    let notice = call::cookie(request, NOTICE_COOKIE);
    if notice.is_some() {
        set_cookie(&mut response, call, NOTICE_COOKIE, "", 0);
    }
    let notice =
        notice.and_then(|value| String::from_utf8(URL_SAFE_NO_PAD.decode(value).ok()?).ok());
    let notice = response
        .extensions_mut()
        .remove::<Refused>()
        .map(|refused| format!("-{}", refused.message))
        .or(notice);
    let (mut parts, body) = response.into_parts();
    let content = axum::body::to_bytes(body, usize::MAX)
        .await
        .unwrap_or_default();
    let layout = Layout {
        page: &page,
        content: &String::from_utf8_lossy(&content),
        who: call.is_identified.then_some(&call.who),
        notice: notice.and_then(|text| Some((text.starts_with('+'), text.get(1..)?.to_owned()))),
        notes: parts.extensions.remove::<Notes>().unwrap_or_default().0,
        maintenance: maintenance_banner(call),
        here,
        version: &assets::VERSION,
    };
    parts.headers.remove(CONTENT_LENGTH);
    match layout.render() {
        Ok(html) => Response::from_parts(parts, html.into()),
        Err(failure) => error::for_api(HttpError::unexpected(failure)),
    }
}

/// Returns the banner of maintenance mode. The message may be confidential, so anonymous visitors do not see it while
/// authentication is on.
fn maintenance_banner(call: &Call) -> Option<String> {
    let may_see = call.is_identified && (call.who.is_known() || call.who.session().is_none());
    may_see.then(|| call.services.admin.maintenance_notice().ok()?)?
}

fn error_page(error: &HttpError) -> Result<Response> {
    let status = error.status();
    let title = match status.as_u16() {
        401 | 403 => "Not allowed",
        404 => "Not found",
        429 => "Too many requests",
        503 => "The cluster is unavailable",
        _ => "That did not work",
    };
    let mut response = page(
        title,
        "",
        &ErrorPage {
            title,
            status,
            message: error.message(),
            request_id: request_id(),
        },
    )?;
    *response.status_mut() = status;
    response.extensions_mut().insert(Failure(error.code()));
    Ok(response)
}
