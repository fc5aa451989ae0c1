//! Builds absolute URLs for the `Location` header, for clients that cannot resolve relative URLs.

use http::header::{FORWARDED, HOST, HeaderValue};
use http::request::Parts;
use http::uri::Authority;

use super::headers;
use super::peer::Peer;

/// The request headers from which `Location` is built. They are listed in `Vary`, so that an HTTP cache does not serve
/// one client's `Location` to another.
pub(super) const SOURCES: HeaderValue =
    HeaderValue::from_static("Forwarded, X-Forwarded-Host, X-Forwarded-Proto, User-Agent");

/// The form of the URLs in `Location` headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Locations {
    /// A relative URL that consists of the path only.
    #[default]
    Relative,
    /// An absolute URL with the scheme and host that the client used, taken from the request and proxy headers.
    OfRequest,
    /// An absolute URL with this configured scheme and host.
    External(String),
}

impl Locations {
    /// Returns the form for the client of a request. Neither ollama nor Charliecloud can resolve a relative URL.
    /// Charliecloud sends only the name of its HTTP library.
    pub(super) fn for_client(&self, request: &Parts) -> &Locations {
        let needs_absolute = |agent: &str| {
            ["ollama/", "python-requests/"]
                .iter()
                .any(|name| agent.starts_with(name))
        };
        match self {
            Locations::Relative
                if headers::text(&request.headers, http::header::USER_AGENT)
                    .is_some_and(needs_absolute) =>
            {
                &Locations::OfRequest
            }
            _ => self,
        }
    }

    /// Returns the `scheme://host` to put before a path. Returns `None` if URLs are configured to be relative, or if
    /// the request has no valid host.
    pub(super) fn origin(&self, request: &Parts) -> Option<String> {
        match self {
            Locations::Relative => None,
            Locations::OfRequest => origin_of(request),
            Locations::External(origin) => Some(origin.clone()),
        }
    }
}

fn origin_of(request: &Parts) -> Option<String> {
    // Each proxy appends an entry to these headers, so the first entry describes the client's original request.
    let first = |name: &str| {
        let list = headers::text(&request.headers, name)?;
        list.split(',').next().map(str::trim)
    };
    let forwarded = |key: &str| {
        let pairs = first(FORWARDED.as_str())?.split(';');
        let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
        let (_, value) = pairs.find(|(name, _)| name.eq_ignore_ascii_case(key))?;
        Some(value.trim_matches('"'))
    };
    let proto = forwarded("proto").or_else(|| first("x-forwarded-proto"));
    let is_tls =
        Peer::of(request).is_tls || proto.is_some_and(|proto| proto.eq_ignore_ascii_case("https"));
    let hosts = [
        forwarded("host"),
        first("x-forwarded-host"),
        request.uri.authority().map(Authority::as_str),
        first(HOST.as_str()),
    ];
    let is_host = |host: &&str| !host.contains('@') && host.parse::<Authority>().is_ok();
    let host = hosts.into_iter().flatten().find(is_host)?;
    Some(format!(
        "{}://{host}",
        if is_tls { "https" } else { "http" }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(headers: &[(&str, &str)]) -> Option<String> {
        let mut request = http::Request::builder().uri("/v2/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        Locations::OfRequest.origin(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn the_origin_is_the_one_that_the_client_used() {
        let host = ("host", "node:5000");
        for (more, expected) in [
            (("accept", "*/*"), "http://node:5000"),
            (("x-forwarded-proto", "HTTPS, http"), "https://node:5000"),
            (("x-forwarded-proto", "javascript"), "http://node:5000"),
            (("x-forwarded-host", "a.example, b"), "http://a.example"),
            (("x-forwarded-host", "a/b?c"), "http://node:5000"),
            (("x-forwarded-host", "user@a"), "http://node:5000"),
            (
                (
                    "forwarded",
                    "for=x;Proto=https; host=\"[::1]:8443\", host=b",
                ),
                "https://[::1]:8443",
            ),
        ] {
            assert_eq!(origin(&[host, more]).as_deref(), Some(expected), "{more:?}");
        }
        assert_eq!(origin(&[]), None);
    }
}
