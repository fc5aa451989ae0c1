//! Chooses the IP address that a new node advertises, and finds out whether the node needs IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use super::{SetupError, failed};

/// The kernel's list of IPv6 addresses with their flags. Reading the flags in any other way needs a netlink socket.
const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";
/// The flags `IFA_F_TEMPORARY` and `IFA_F_DEPRECATED`. An address with either one disappears within days.
const SHORT_LIVED: u32 = 0x01 | 0x20;

/// The IP addresses at which other machines may reach this machine. Temporary and deprecated IPv6 addresses are
/// excluded.
pub(super) struct Network {
    addresses: Vec<IpAddr>,
}

impl Network {
    pub(super) fn of_this_machine() -> Result<Network, SetupError> {
        let is_for_containers = |name: &str| {
            ["docker", "br-", "podman", "cni", "virbr"]
                .iter()
                .any(|prefix| name.starts_with(prefix))
        };
        let short_lived = short_lived(&std::fs::read_to_string(IPV6_ADDRESSES).unwrap_or_default());
        let mut interfaces = if_addrs::get_if_addrs().map_err(failed)?;
        interfaces.retain(|one| {
            !one.is_loopback()
                && !one.is_link_local()
                && !is_for_containers(&one.name)
                && !short_lived.contains(&one.ip())
        });
        Ok(Network {
            addresses: interfaces.iter().map(if_addrs::Interface::ip).collect(),
        })
    }

    fn has_only_ipv6(&self) -> bool {
        !self.addresses.is_empty() && self.addresses.iter().all(IpAddr::is_ipv6)
    }

    /// Returns true if this machine has only IPv6 addresses, or if `advertised` resolves only to IPv6 addresses.
    pub(super) fn needs_ipv6(&self, advertised: &str) -> bool {
        let resolved = Vec::from_iter(advertised.to_socket_addrs().into_iter().flatten());
        self.has_only_ipv6() || (!resolved.is_empty() && resolved.iter().all(SocketAddr::is_ipv6))
    }

    /// Returns the IP address to advertise: the source address of the route to a peer, or else the machine's only
    /// address. If there are several, the operator must choose, because the default route often uses the public address.
    ///
    /// If `--grpc` names `0.0.0.0` or `[::]`, `any` is that address, and the result has the same IP version.
    pub(super) fn own_address(
        &self,
        any: Option<IpAddr>,
        peers: &[String],
    ) -> Result<IpAddr, SetupError> {
        let mut peers = Vec::from_iter(
            peers
                .iter()
                .flat_map(ToSocketAddrs::to_socket_addrs)
                .flatten(),
        );
        // Try IPv4 first, because a peer whose name also has an IPv6 address may listen only on IPv4.
        peers.sort_by_key(SocketAddr::is_ipv6);
        if let Some(own) = peers.into_iter().find_map(|peer| source_address(any, peer)) {
            return Ok(self.lasting(own));
        }
        let is_ipv6 = any.map_or(self.has_only_ipv6(), |any| any.is_ipv6());
        let candidates = self.addresses.iter().filter(|own| own.is_ipv6() == is_ipv6);
        match Vec::from_iter(candidates)[..] {
            [only] => Ok(*only),
            [] if self.has_only_ipv6() => Err(SetupError::Usage(
                "this machine has no IPv4 address; pass only a port as --grpc, such as :5100"
                    .to_owned(),
            )),
            ref all => {
                let address = if is_ipv6 { "[ADDRESS]" } else { "ADDRESS" };
                Err(SetupError::Usage(format!(
                    "this machine has the addresses {all:?}; choose the address that other nodes should \
                     connect to, and pass it as --grpc {address}:5100"
                )))
            }
        }
    }

    /// If `source` is a temporary IPv6 address, returns this machine's stable address in the same /64. The kernel
    /// prefers temporary addresses for outgoing connections.
    fn lasting(&self, source: IpAddr) -> IpAddr {
        let prefix = |address: IpAddr| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(address.to_bits() >> 64),
        };
        if source.is_ipv4() || self.addresses.contains(&source) {
            return source;
        }
        let mut addresses = self.addresses.iter().copied();
        addresses
            .find(|own| prefix(*own) == prefix(source))
            .unwrap_or(source)
    }
}

/// Returns the reason why other machines could not use `address`, if it is an IPv6 address with a common mistake.
pub(super) fn ipv6_problem(address: &str) -> Option<&'static str> {
    match address.parse::<SocketAddr>() {
        Ok(SocketAddr::V6(own)) if own.ip().is_unicast_link_local() => {
            Some("a link-local address cannot be used; choose a global or unique local address")
        }
        Err(_) if address.matches(':').count() > 1 => {
            Some("write an IPv6 address in brackets, followed by the port, such as [fd00::1]:5100")
        }
        Ok(_) | Err(_) => None,
    }
}

/// Returns the address from which this machine would connect to `peer`. Connecting a UDP socket sends no packet.
fn source_address(any: Option<IpAddr>, peer: SocketAddr) -> Option<IpAddr> {
    let any = any.unwrap_or(match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    });
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Parses the content of the file [`IPV6_ADDRESSES`], and returns the temporary and deprecated addresses.
fn short_lived(text: &str) -> Vec<IpAddr> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let address = Ipv6Addr::from_bits(u128::from_str_radix(fields.next()?, 16).ok()?);
        let flags = u32::from_str_radix(fields.nth(3)?, 16).ok()?;
        (flags & SHORT_LIVED != 0).then_some(address.into())
    };
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn network(addresses: &[&str]) -> Network {
        Network {
            addresses: addresses.iter().copied().map(ip).collect(),
        }
    }

    #[test]
    fn a_founder_uses_ipv6_only_if_it_has_no_ipv4_address_or_is_told_to() {
        let (dual, only) = (network(&["fd00::1", "10.0.0.1"]), network(&["fd00::1"]));
        assert_eq!(dual.own_address(None, &[]).unwrap(), ip("10.0.0.1"));
        assert_eq!(
            dual.own_address(Some(ip("::")), &[]).unwrap(),
            ip("fd00::1")
        );
        assert_eq!(only.own_address(None, &[]).unwrap(), ip("fd00::1"));
        assert!(dual.needs_ipv6("[fd00::1]:5100"));
        assert!(!dual.needs_ipv6("10.0.0.1:5100"));
        assert!(only.needs_ipv6("127.0.0.1:5100"));
        let error = network(&["fd00::1", "fd01::1"]).own_address(None, &[]);
        assert!(
            error
                .unwrap_err()
                .to_string()
                .ends_with("--grpc [ADDRESS]:5100")
        );
    }

    #[test]
    fn an_ipv6_address_that_peers_cannot_use_is_refused() {
        for address in ["fd00::5", "fd00::5:5100", "[fd00::5]", "[fe80::1]:5100"] {
            assert!(ipv6_problem(address).is_some(), "{address}");
        }
        for address in ["[fd00::5]:5100", "[::]:5100", ":5100", "a.test:5100"] {
            assert_eq!(ipv6_problem(address), None, "{address}");
        }
        let error = network(&["fd00::1"]).own_address(Some(ip("0.0.0.0")), &[]);
        assert!(error.unwrap_err().to_string().contains("no IPv4 address"));
    }

    #[test]
    fn a_temporary_address_is_never_advertised() {
        let listed = "fd000000000000000000000000000001 02 40 00 00 eth0\n\
                      fd0000000000000000000000000000aa 02 40 00 01 eth0\n\
                      nonsense\n";
        assert_eq!(short_lived(listed), [ip("fd00::aa")]);
        let network = network(&["10.0.0.1", "fd01::1", "fd00::1"]);
        assert_eq!(network.lasting(ip("fd00::aa")), ip("fd00::1"));
        assert_eq!(network.lasting(ip("127.0.0.1")), ip("127.0.0.1"));
    }
}
