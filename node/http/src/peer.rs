//! Identifies a connection's peer, and the real client if the peer is a proxy.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::request::Parts;
use ipnet::IpNet;
use trust::x509::Certificate;

/// The remote end of a connection. It is stored in the extensions of every request.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) address: IpAddr,
    pub(super) is_tls: bool,
    /// The client certificate, if one was verified in the TLS handshake.
    pub(super) certificate: Option<Arc<Certificate>>,
}

impl Peer {
    pub(super) fn plain(address: IpAddr) -> Peer {
        Peer {
            address: address.to_canonical(),
            is_tls: false,
            certificate: None,
        }
    }

    pub(super) fn of(parts: &Parts) -> Peer {
        let known = parts.extensions.get::<Peer>().cloned();
        known.unwrap_or_else(|| Peer::plain(Ipv4Addr::UNSPECIFIED.into()))
    }

    /// Returns the client's IP address. Reads `X-Forwarded-For` from right to left and stops at the first address that
    /// is not a trusted proxy, because the client can forge the entries before it.
    pub(super) fn client(parts: &Parts, trusted: &[IpNet]) -> IpAddr {
        let lines = parts.headers.get_all("x-forwarded-for").iter().rev();
        let mut hops = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
        let mut client = Peer::of(parts).address;
        while trusted.iter().any(|network| network.contains(&client))
            && let Some(hop) = hops.next().and_then(address)
        {
            client = hop;
        }
        client
    }
}

/// Parses one `X-Forwarded-For` entry. Some load balancers append a port to the address.
fn address(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop).ok()?.trim();
    let parsed = text
        .parse()
        .or_else(|_| text.parse().map(|both: SocketAddr| both.ip()));
    parsed.ok().map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_proxies_name_the_client() {
        for (trusted, forwarded, expected) in [
            ("10.0.0.2/32", "192.0.2.1", "10.0.0.1"),
            ("10.0.0.1/32", "192.0.2.9, 192.0.2.1", "192.0.2.1"),
            (
                "10.0.0.0/8",
                "192.0.2.9, 192.0.2.1:4711, 10.1.1.1",
                "192.0.2.1",
            ),
            ("0.0.0.0/0", "192.0.2.9, ::ffff:192.0.2.1", "192.0.2.9"),
            ("10.0.0.0/8", "192.0.2.9, unknown", "10.0.0.1"),
        ] {
            let request = http::Request::builder()
                .header("x-forwarded-for", forwarded)
                .extension(Peer::plain("::ffff:10.0.0.1".parse().unwrap()));
            let (parts, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(
                Peer::client(&parts, &[trusted.parse().unwrap()]).to_string(),
                expected
            );
        }
    }
}
