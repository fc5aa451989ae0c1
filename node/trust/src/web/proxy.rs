//! Chooses a proxy from the environment as Go programs do, because Docker and most other container tools are such
//! programs. The matcher in hyper-util follows curl, which knows neither `*.domain` nor ports, and proxies loopback.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use reqwest::Url;

/// The values of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.
pub(super) struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    exceptions: String,
}

fn parse(text: &str) -> Option<Url> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    Url::parse(&format!("{scheme}{}", text.trim())).ok()
}

/// Returns true if one entry of `NO_PROXY` covers the host and port.
fn covers(entry: &str, host: &str, address: Option<IpAddr>, port: u16) -> bool {
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    } else if let Ok(one) = entry.parse::<IpAddr>() {
        return address == Some(one);
    } else if let Ok(one) = entry.parse::<SocketAddr>() {
        return (address, port) == (Some(one.ip()), one.port());
    }
    let (domain, wanted_port) = entry.split_once(':').unwrap_or((entry, ""));
    let is_covered = match domain.strip_prefix("*.").or(domain.strip_prefix('.')) {
        _ if entry == "*" => true,
        Some(parent) => host.ends_with(&format!(".{parent}")),
        None => host == domain || host.ends_with(&format!(".{domain}")),
    };
    is_covered && (wanted_port.is_empty() || wanted_port.parse() == Ok(port))
}

impl Proxies {
    /// Reads the variables, each in upper case or else in lower case. Returns `None` if they name no proxy.
    pub(super) fn of(variable: impl Fn(&str) -> Option<String>) -> Option<Proxies> {
        let read = |name: &str| {
            let values = [variable(name), variable(&name.to_lowercase())];
            values.into_iter().flatten().find(|text| !text.is_empty())
        };
        let proxies = Proxies {
            http: read("HTTP_PROXY").and_then(|text| parse(&text)),
            https: read("HTTPS_PROXY").and_then(|text| parse(&text)),
            exceptions: read("NO_PROXY").unwrap_or_default().to_lowercase(),
        };
        (proxies.http.is_some() || proxies.https.is_some()).then_some(proxies)
    }

    /// Returns the proxy for a request to `url`, or `None` if the request goes directly.
    pub(super) fn choose(&self, url: &Url) -> Option<Url> {
        let (host, port) = (url.host_str()?, url.port_or_known_default()?);
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let mut entries = self.exceptions.split(',').map(str::trim);
        let is_direct = host == "localhost"
            || address.is_some_and(|address| address.to_canonical().is_loopback())
            || entries.any(|entry| !entry.is_empty() && covers(entry, host, address, port));
        let proxy = if url.scheme() == "https" {
            &self.https
        } else {
            &self.http
        };
        proxy.clone().filter(|_| !is_direct)
    }
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    fn is_proxied(exceptions: &str, url: &str) -> bool {
        let variable = |name: &str| match name {
            "https_proxy" => Some("proxy.test:3128".to_owned()),
            "NO_PROXY" => Some(exceptions.to_owned()),
            _ => None,
        };
        let proxies = Proxies::of(variable).unwrap();
        proxies.choose(&Url::parse(url).unwrap()).is_some()
    }

    #[test]
    fn the_variables_mean_what_they_mean_to_go() {
        for (exceptions, url, expected) in [
            ("", "https://a.test", true),
            ("", "http://a.test", false),
            ("", "https://localhost:5000", false),
            ("", "https://127.0.0.9", false),
            ("", "https://[::1]", false),
            ("*", "https://a.test", false),
            ("x, A.Test", "https://b.a.test", false),
            ("a.test", "https://a.test", false),
            ("a.test", "https://ba.test", true),
            ("*.a.test", "https://b.a.test", false),
            ("*.a.test", "https://a.test", true),
            (".a.test", "https://a.test", true),
            ("a.test:443", "https://a.test", false),
            ("a.test:443", "https://a.test:5000", true),
            ("192.0.2.0/24", "https://192.0.2.7", false),
            ("192.0.2.7:5000", "https://192.0.2.7", true),
            ("2001:db8::1", "https://[2001:db8::1]", false),
        ] {
            assert_eq!(is_proxied(exceptions, url), expected, "{exceptions} {url}");
        }
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(116), ..Config::default() })]

        #[test]
        fn no_other_entry_hides_an_exception(other in "\\PC{0,30}") {
            assert!(!is_proxied(&format!("{other},a.test"), "https://a.test"));
        }
    }
}
