//! Decides whether a client is served while authentication is off.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use config::Open;
use http::StatusCode;
use http::header::HOST;
use http::request::Parts;
use http::uri::Authority;
use oci::ErrorCode;
use responses::HttpError;
use runtime::Age as _;
use tokio::sync::watch;

use super::peer::Peer;

/// The headers that a proxy adds. A proxy on the node's machine connects from loopback, but its clients may be anywhere.
const FORWARDING: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

/// How long `health` warns after a client was refused.
const REPORT_TIME: Duration = Duration::from_secs(600);

/// The last client that this node refused because authentication is off. Clones share the record.
#[derive(Clone, Default)]
pub struct LastRefused(watch::Sender<Option<(IpAddr, Instant)>>);

impl LastRefused {
    pub(super) fn record(&self, client: IpAddr) {
        self.0.send_replace(Some((client, runtime::now())));
    }

    /// Returns a warning if a client was refused recently. It continues a sentence that begins with the node's name.
    pub fn warning(&self) -> Option<String> {
        let (client, at) = (*self.0.borrow())?;
        (at.age() < REPORT_TIME).then(|| {
            format!(
                "has refused a request from {client}, because it serves only its own machine while authentication \
                 is off; run `clusterctl auth enable`, or set http.open to true or false"
            )
        })
    }
}

/// Returns true unless the client called the node by a name that could belong to another machine. A web page can make
/// its own name resolve to 127.0.0.1 (DNS rebinding), but it cannot change the name that the browser sends.
fn has_local_host(parts: &Parts) -> bool {
    let is_local = |authority: &Authority| {
        input::is_loopback(authority.host()) || matches!(authority.host(), "0.0.0.0" | "[::]")
    };
    let mut hosts = parts.headers.get_all(HOST).iter();
    parts.uri.authority().is_none_or(is_local)
        && hosts.all(|host| Authority::try_from(host.as_bytes()).is_ok_and(|host| is_local(&host)))
}

/// Returns the reason why the client is not served without a login, or `None` if it is served.
pub(super) fn objection(open: Open, parts: &Parts) -> Option<&'static str> {
    if open == Open::Yes {
        return None;
    }
    let peer = Peer::of(parts);
    if peer.certificate.is_some() {
        None
    } else if open == Open::No && !peer.address.is_loopback() {
        Some("this request did not come from loopback")
    } else if FORWARDING
        .iter()
        .any(|name| parts.headers.contains_key(*name))
    {
        Some("this request came through a proxy")
    } else {
        (!has_local_host(parts))
            .then_some("this request's Host is not localhost or a loopback address")
    }
}

pub(super) fn refusal(objection: &str) -> HttpError {
    let message = format!(
        "authentication is off, so this node serves only its own machine, and {objection}. To serve other \
         machines, add a user and run `clusterctl auth enable`. To let everybody pull, push and delete \
         instead, start the node with --open, or set http.open = true"
    );
    HttpError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, &message).with_refusal(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_serves_its_own_clients() {
        let local = ("host", "localhost:5000");
        for (address, uri, header, expected) in [
            ("127.0.0.1", "/v2/", local, [true, true]),
            (
                "::ffff:127.0.0.1",
                "/v2/",
                ("host", "[::1]:5000"),
                [true, true],
            ),
            ("::1", "/v2/", ("accept", "*/*"), [true, true]),
            ("172.17.0.1", "/v2/", local, [false, true]),
            (
                "127.0.0.1",
                "/v2/",
                ("host", "page.example:5000"),
                [false, false],
            ),
            (
                "127.0.0.1",
                "/v2/",
                ("host", "localhost.page.example"),
                [false, false],
            ),
            (
                "127.0.0.1",
                "http://page.example/v2/",
                local,
                [false, false],
            ),
            (
                "127.0.0.1",
                "/v2/",
                ("x-forwarded-for", "127.0.0.1"),
                [false, false],
            ),
            (
                "127.0.0.1",
                "/v2/",
                ("forwarded", "for=192.0.2.1"),
                [false, false],
            ),
        ] {
            let request = http::Request::builder().uri(uri).header(header.0, header.1);
            let request = request.extension(Peer::plain(address.parse().unwrap()));
            let (parts, ()) = request.body(()).unwrap().into_parts();
            let is_served = |open| objection(open, &parts).is_none();
            assert_eq!(
                [Open::No, Open::Localhost].map(is_served),
                expected,
                "{address} {uri} {header:?}"
            );
            assert!(is_served(Open::Yes));
        }
    }
}
