//! Recognises the names that can only mean this machine.

use std::net::IpAddr;

/// Returns true if `host`, which has no port, is a loopback address or a name under `localhost` (RFC 6761).
pub fn is_loopback(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit('.').next();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    last_label.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
        || address.is_ok_and(|address| address.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_only_resembles_loopback_is_not() {
        for host in [
            "localhost",
            "LocalHost.",
            "a.localhost",
            "127.0.1.1",
            "[::1]",
            "::ffff:127.0.0.1",
        ] {
            assert!(is_loopback(host), "{host}");
        }
        for host in [
            "",
            "localhost.example",
            "notlocalhost",
            "127.0.0.1.example",
            "0.0.0.0",
            "[::]",
            "10.0.0.1",
        ] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
