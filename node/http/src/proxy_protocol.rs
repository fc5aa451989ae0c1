//! Implements versions 1 and 2 of the PROXY protocol, which a TCP load balancer uses to pass on the client's address.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use ppp::{v1, v2};
use runtime::Age as _;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;

const V1_START: &[u8] = b"PROXY ";
const V1_MAX_BYTES: usize = 107;
const V2_FIXED_BYTES: usize = 16;
/// The maximum size of the variable part of a version 2 header, which holds addresses and extensions.
const V2_MAX_BYTES: usize = 4096;
/// The delay between polls for the rest of a partial header. Polling is needed because `peek` returns as soon as any
/// bytes are available.
const PEEK_PAUSE: Duration = Duration::from_millis(10);

/// How long the node keeps warning after an untrusted peer has sent a PROXY header.
const REPORT_TIME: Duration = Duration::from_secs(30);

/// The networks that may send a PROXY header, and the last untrusted peer that sent one. Clones share the record of
/// that peer.
#[derive(Clone, Default)]
pub struct Proxies {
    trusted: Vec<IpNet>,
    refused: watch::Sender<Option<(IpAddr, Instant)>>,
}

impl Proxies {
    /// Accepts PROXY headers from the `trusted` networks only. An empty list disables the protocol.
    pub fn new(trusted: Vec<IpNet>) -> Proxies {
        Proxies {
            trusted,
            ..Proxies::default()
        }
    }

    pub(super) fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|proxy| proxy.contains(&address))
    }

    /// Returns an error and logs a warning if an untrusted peer has sent a PROXY header. Without the warning, the only
    /// symptom would be failed handshakes at the clients.
    pub(super) async fn refuse_header(&self, stream: &TcpStream, peer: IpAddr) -> io::Result<()> {
        let mut start = [0; V1_START.len()];
        stream.peek(&mut start).await?;
        if start != V1_START && !v2::PROTOCOL_PREFIX.starts_with(&start) {
            return Ok(());
        }
        let is_new = self.warning().is_none();
        self.refused.send_replace(Some((peer, runtime::now())));
        if let Some(warning) = self.warning().filter(|_| is_new) {
            tracing::warn!("this node {warning}");
        }
        Err(io::Error::other("PROXY header from an untrusted address"))
    }

    /// Returns a warning if a PROXY header was refused recently. The text has no subject, so the caller must put the
    /// node's name before it.
    pub fn warning(&self) -> Option<String> {
        let (peer, at) = (*self.refused.borrow())?;
        (at.age() < REPORT_TIME).then(|| {
            format!(
                "refuses the PROXY protocol from {peer}; if that is your load balancer, add it to http.trusted_proxies and \
                 set http.proxy_protocol = true"
            )
        })
    }
}

/// Consumes the PROXY header and returns the client's address. The header is optional, because a proxy's health checks
/// often omit it.
pub(super) async fn client(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut start = [0; V1_START.len()];
    loop {
        let length = stream.peek(&mut start).await?;
        let seen = &start[..length];
        if length == 0 || !(V1_START.starts_with(seen) || v2::PROTOCOL_PREFIX.starts_with(seen)) {
            return Ok(None);
        } else if seen == V1_START {
            return read_v1(stream).await;
        } else if length == start.len() {
            return read_v2(stream).await;
        }
        tokio::time::sleep(PEEK_PAUSE).await;
    }
}

async fn read_v1(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    let mut line = Vec::new();
    while line.len() < V1_MAX_BYTES && !line.ends_with(b"\r\n") {
        line.push(stream.read_u8().await?);
    }
    if !line.is_ascii() || !line.ends_with(b"\r\n") {
        return Err(io::Error::other("malformed PROXY header"));
    }
    Ok(
        match v1::Header::try_from(&line[..])
            .map_err(io::Error::other)?
            .addresses
        {
            v1::Addresses::Tcp4(both) => Some(both.source_address.into()),
            v1::Addresses::Tcp6(both) => Some(both.source_address.into()),
            v1::Addresses::Unknown => None,
        },
    )
}

async fn read_v2(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    let mut bytes = vec![0; V2_FIXED_BYTES];
    stream.read_exact(&mut bytes).await?;
    let length = usize::from(u16::from_be_bytes([bytes[14], bytes[15]]));
    if length > V2_MAX_BYTES {
        return Err(io::Error::other("PROXY header too long"));
    }
    bytes.resize(V2_FIXED_BYTES + length, 0);
    stream.read_exact(&mut bytes[V2_FIXED_BYTES..]).await?;
    let header = v2::Header::try_from(&bytes[..]).map_err(io::Error::other)?;
    Ok(match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(both)) => Some(both.source_address.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(both)) => Some(both.source_address.into()),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_header_is_consumed(source: [u8; 4], rest: Vec<u8>) {
            let address = IpAddr::from(source);
            let text = [format!("PROXY TCP4 {address} 10.0.0.1 1 2\r\n").as_bytes(), &rest].concat();
            let binary = [v2::PROTOCOL_PREFIX, &[0x21, 0x11, 0, 12], &source, &[1; 8], &rest].concat();
            let (mut text, mut binary) = (&text[..], &binary[..]);
            prop_assert_eq!(block_on(read_v1(&mut text))?, Some(address));
            prop_assert_eq!(block_on(read_v2(&mut binary))?, Some(address));
            prop_assert_eq!((text, binary), (&rest[..], &rest[..]));
        }

        #[test]
        fn garbage_names_no_client(text in "[ \r\na-zé0-9]{0,120}", kind: [u8; 2], short in prop::collection::vec(any::<u8>(), 0..12)) {
            let text = format!("PROXY {text}\r\n");
            let binary = [v2::PROTOCOL_PREFIX, &kind, &[0, u8::try_from(short.len())?], &short].concat();
            prop_assert_eq!(block_on(read_v1(&mut text.as_bytes())).ok().flatten(), None);
            prop_assert_eq!(block_on(read_v2(&mut &binary[..])).ok().flatten(), None);
        }
    }
}
