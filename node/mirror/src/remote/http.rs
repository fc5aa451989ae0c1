//! HTTP helpers for requests to untrusted servers: redirect checks, size limits and error mapping.

use std::net::IpAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reqwest::header::{AUTHORIZATION, AsHeaderName, LINK, LOCATION};
use reqwest::{Client, Method, Request, Response, StatusCode, Url};

use super::error::request_failed;
use super::resolve::is_link_local;
use registry::content::{ContentError, Result};

const REDIRECTS_MAX: usize = 5;
const ERROR_MAX_BYTES: usize = 16 << 10;

/// Sends a request, following redirects for GET and HEAD. The `Authorization` header is dropped on a redirect to
/// another origin.
pub(super) async fn execute(client: &Client, mut request: Request) -> Result<Response> {
    for _ in 0..=REDIRECTS_MAX {
        let again = request
            .try_clone()
            .filter(|again| matches!(*again.method(), Method::GET | Method::HEAD));
        let response = client.execute(request).await.map_err(request_failed)?;
        let location = header(&response, LOCATION).filter(|_| response.status().is_redirection());
        let (Some(again), Some(location)) = (again, location) else {
            return Ok(response);
        };
        let target = follow(response.url(), location)?;
        request = again;
        if target.origin() != response.url().origin() {
            request.headers_mut().remove(AUTHORIZATION);
        }
        *request.url_mut() = target;
    }
    Err(ContentError::Invalid(format!(
        "more than {REDIRECTS_MAX} redirects"
    )))
}

/// Resolves a URL supplied by a server, such as a redirect target. Refuses downgrades from HTTPS to HTTP, and
/// link-local addresses, where cloud metadata services listen.
pub(super) fn follow(from: &Url, location: &str) -> Result<Url> {
    let refused =
        |why: &str| ContentError::Invalid(format!("{} named a URL that {why}", from.authority()));
    let url = from.join(location).map_err(|_| refused("is malformed"))?;
    let address = url
        .host_str()
        .and_then(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    if url.scheme() != "https" && url.scheme() != from.scheme() {
        Err(refused("is not HTTPS"))
    } else if address.is_some_and(is_link_local) && url.host() != from.host() {
        Err(refused("is link-local"))
    } else {
        Ok(url)
    }
}

pub(super) fn header(response: &Response, name: impl AsHeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

pub(super) fn retry_after(response: &Response) -> Option<Duration> {
    trust::web::retry_after(response.headers())
}

pub(super) fn next_page(response: &Response) -> Result<Option<Url>> {
    let next = response
        .headers()
        .get_all(LINK)
        .iter()
        .find_map(|links| next_link(links.to_str().ok()?));
    next.map(|link| follow(response.url(), link)).transpose()
}

fn next_link(links: &str) -> Option<&str> {
    // Some registries omit the angle brackets around the URL in a `Link` header.
    if !links.contains('<') {
        let mut links = links.split(',').filter_map(|link| link.split_once(';'));
        return links
            .find(|(_, parameters)| parameters.contains("next"))
            .map(|(target, _)| target.trim());
    }
    let mut links = links.split('<').filter_map(|link| link.split_once('>'));
    links
        .find(|(_, parameters)| parameters.contains("next"))
        .map(|(target, _)| target)
}

/// Reads the whole response body. Fails if it exceeds `limit_bytes`, whether or not it has a `Content-Length`.
pub(super) async fn read(mut response: Response, limit_bytes: usize) -> Result<Bytes> {
    let mut body = BytesMut::new();
    while let Some(chunk) = response.chunk().await.map_err(request_failed)? {
        if body.len() + chunk.len() > limit_bytes {
            let host = response.url().authority();
            return Err(ContentError::Invalid(format!(
                "a response of {host} is larger than {limit_bytes} bytes"
            )));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

/// Returns the response if its status is 2xx, and the matching error otherwise. `what` names the requested object in
/// error messages.
pub(super) async fn success(response: Response, what: &str) -> Result<Response> {
    let (status, host) = (response.status(), response.url().authority().to_owned());
    if status.is_success() {
        return Ok(response);
    }
    let wait = retry_after(&response);
    let body = read(response, ERROR_MAX_BYTES).await.unwrap_or_default();
    let body: serde_json::Value = input::Limits::SMALL.json(&body).unwrap_or_default();
    let reason = body["errors"][0]["message"]
        .as_str()
        .map(|reason| format!(": {:.200}", reason.replace(char::is_control, " ")));
    let message = format!(
        "{host} responded with {status} for {what}{}",
        reason.unwrap_or_default()
    );
    Err(match status {
        StatusCode::NOT_FOUND => ContentError::NotFound(format!("{what} at {host}")),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ContentError::Denied(message),
        StatusCode::TOO_MANY_REQUESTS => ContentError::RateLimited(wait),
        StatusCode::NOT_IMPLEMENTED => ContentError::Invalid(message),
        status if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT => {
            ContentError::Unavailable(message)
        }
        _ => ContentError::Invalid(message),
    })
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn a_server_cannot_downgrade_or_point_at_link_local_addresses() {
        let from = Url::parse("https://registry.example/v2/a/blobs/x").unwrap();
        for location in [
            "http://cdn.example/x",
            "file:///etc/hosts",
            "https://169.254.1.1/",
            "https://[fe80::1]/",
            "https://[::ffff:169.254.1.1]/",
        ] {
            assert!(follow(&from, location).is_err(), "{location}");
        }
        let signed = "https://cdn.example/x?sig=a%2Fb&e=1";
        assert_eq!(follow(&from, signed).unwrap().as_str(), signed);
        assert_eq!(
            follow(&from, "/v2/b").unwrap().as_str(),
            "https://registry.example/v2/b"
        );
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(21), ..Config::default() })]

        #[test]
        fn the_next_link_is_found_among_others(target in "[^<>]*") {
            let links = format!("</first>; rel=\"prev\", <{target}>; rel=\"next\"");
            assert_eq!(next_link(&links), Some(target.as_str()));
        }
    }
}
