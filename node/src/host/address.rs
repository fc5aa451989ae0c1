//! Compares the gRPC address that this node advertises with the addresses that its machine has now. DHCP or a move to
//! another network can change them after `argosy init` has written the configuration.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use if_addrs::IfAddr;

use crate::config::Config;

/// Returns the machine's addresses if the advertised address is an IP address that the machine does not have.
fn interfaces_without(advertised: &str) -> Option<(IpAddr, Vec<IfAddr>)> {
    let ip = advertised.parse::<SocketAddr>().ok()?.ip();
    if ip.is_loopback() {
        return None;
    }
    let interfaces = Vec::from_iter(
        if_addrs::get_if_addrs()
            .ok()?
            .into_iter()
            .map(|one| one.addr),
    );
    interfaces
        .iter()
        .all(|one| one.ip() != ip)
        .then_some((ip, interfaces))
}

fn is_in_subnet(ip: IpAddr, interface: &IfAddr) -> bool {
    match (ip, interface) {
        (IpAddr::V4(ip), IfAddr::V4(own)) => ip & own.netmask == own.ip & own.netmask,
        (IpAddr::V6(ip), IfAddr::V6(own)) => ip & own.netmask == own.ip & own.netmask,
        _ => false,
    }
}

/// Returns a warning if the machine seems to have lost the advertised address. A node behind NAT never has that
/// address, so there is no warning if a peer can reach the node. `is_reached` is `None` if no peer has reported whether
/// it can. In that case, there is a warning only if the machine has another address in the same subnet.
pub(crate) fn warning(advertised: &str, is_reached: Option<bool>) -> Option<String> {
    let (ip, interfaces) = interfaces_without(advertised)?;
    describe(ip, &interfaces, is_reached)
}

fn describe(advertised: IpAddr, interfaces: &[IfAddr], is_reached: Option<bool>) -> Option<String> {
    let neighbour = interfaces.iter().find(|one| is_in_subnet(advertised, one));
    if is_reached.unwrap_or(neighbour.is_none()) {
        return None;
    }
    let current = neighbour.map_or_else(
        || "the machine's current address".to_owned(),
        |one| one.ip().to_string(),
    );
    Some(format!(
        "advertises the address {advertised}, which its machine does not have. If the address has \
         changed, replace it with {current} in the `[grpc]` section of the node's configuration, and \
         restart the node"
    ))
}

/// Returns a warning if the node advertises an IPv6 address but listens only on IPv4.
pub(crate) fn listener_warning(advertised: &str, listen: &str) -> Option<String> {
    let (advertised, listen) = advertised
        .parse::<SocketAddr>()
        .ok()
        .zip(listen.parse::<SocketAddr>().ok())?;
    (advertised.is_ipv6() && listen.is_ipv4()).then(|| {
        format!(
            "advertises the IPv6 address {advertised}, but listens only on IPv4; set `grpc.listen` to \
             \"[::]:{}\", and restart the node",
            listen.port()
        )
    })
}

/// Returns the addresses at which a program on this machine can reach this node, best first. The advertised address may
/// be stale, or only valid from outside. `loopback` is the gRPC server's additional address.
pub(crate) fn local_endpoints(config: &Config, loopback: Option<SocketAddr>) -> Vec<String> {
    let advertised = &config.grpc_advertise;
    // Rely on the advertised address only if it is a loopback address. The machine may lose any other address while the
    // node runs.
    let is_local = advertised
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.ip().is_loopback());
    let listening = config
        .raw
        .grpc
        .listen
        .parse::<SocketAddr>()
        .ok()
        .filter(|_| !is_local);
    let direct = listening.map(|mut address| {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        address.to_string()
    });
    let direct = loopback.map(|address| address.to_string()).or(direct);
    let direct = direct.filter(|direct| direct != advertised);
    direct.into_iter().chain([advertised.clone()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_needs_a_listener_on_ipv6() {
        let warning = listener_warning("[fd00::1]:5100", "0.0.0.0:5101");
        assert!(warning.unwrap().contains("\"[::]:5101\""));
        for (advertised, listen) in [
            ("[fd00::1]:5100", "[::]:5100"),
            ("10.0.0.1:5100", "[::]:5100"),
            ("a.test:5100", "0.0.0.0:5100"),
        ] {
            assert_eq!(listener_warning(advertised, listen), None);
        }
    }

    #[test]
    fn a_missing_address_is_reported_unless_it_looks_like_nat() {
        let interfaces = [IfAddr::V4(if_addrs::Ifv4Addr {
            ip: Ipv4Addr::new(10, 0, 0, 21),
            netmask: Ipv4Addr::new(255, 255, 255, 0),
            prefixlen: 24,
            broadcast: None,
        })];
        let warns = |ip: &str, is_reached| describe(ip.parse().unwrap(), &interfaces, is_reached);
        assert!(
            warns("10.0.0.1", None)
                .unwrap()
                .contains("with 10.0.0.21 in")
        );
        assert!(warns("192.0.2.1", Some(false)).is_some());
        assert_eq!(
            (warns("192.0.2.1", None), warns("10.0.0.1", Some(true))),
            (None, None)
        );
    }
}
