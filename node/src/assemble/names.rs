//! Determines the names under which clients reach this registry, from the node's configuration and its certificate.

use std::net::IpAddr;

use mirror::cache::OwnNames;
use tls::CertificateSource;

use crate::config::Config;

/// Returns the host names under which clients reach the registry. Also returns a warning if no name is known, because
/// the node's certificate has only wildcards and the configuration gives no name either.
pub(crate) fn of(config: &Config) -> (OwnNames, Option<String>) {
    let certified = match config.tls.as_ref().map(|tls| &tls.certificate) {
        Some(CertificateSource::Cluster(hosts)) => hosts.clone(),
        Some(CertificateSource::Acme(acme)) => acme.domains.clone(),
        // Ignore an unreadable file here, because the node fails with that error when it starts its TLS server.
        Some(CertificateSource::Files { certificate, .. }) => {
            let chain = trust::pem::read_certificates(certificate).unwrap_or_default();
            chain.first().map(trust::x509::names).unwrap_or_default()
        }
        None => Vec::new(),
    };
    let (names, warning) = from_certified(config, &certified);
    if let Some(warning) = &warning {
        tracing::warn!("this node {warning}");
    }
    (names, warning)
}

fn is_shared(name: &str) -> bool {
    name != "localhost" && name.parse::<IpAddr>().is_err()
}

fn with_brackets(name: &str) -> String {
    if name.contains(':') {
        format!("[{name}]")
    } else {
        name.to_owned()
    }
}

/// Builds the registry's names from the configuration and from `certified`, the names in the node's certificate. Each
/// name is listed with and without the node's port, because a load balancer may listen on that port or on 443.
fn from_certified(config: &Config, certified: &[String]) -> (OwnNames, Option<String>) {
    let (raw, origin) = (&config.raw, config.origin());
    let (own_host, port) = config.http_advertise.rsplit_once(':').unwrap_or_default();
    let configured = raw.tls.hosts.iter();
    let configured =
        Vec::from_iter(configured.map(|name| name.trim().trim_end_matches('.').to_lowercase()));
    let exact = certified.iter().filter(|name| !name.starts_with('*'));
    let names = Vec::from_iter(configured.iter().chain(exact));
    // Recommend a name that all nodes share, because it keeps working after this node is gone. If there is no such
    // name, use the first entry of `tls.hosts`. If that list is empty and the certificate does not cover this node's
    // address, use the certificate's first name.
    let has_own = names.iter().any(|name| with_brackets(name) == own_host);
    let preferred = names
        .iter()
        .copied()
        .filter(|name| is_shared(name))
        .min_by_key(|name| (!configured.contains(name), *name == own_host))
        .or(configured.first())
        .or(names.first().copied().filter(|_| !has_own));
    // Omit the port if the PROXY protocol is on, because `argosy init` then tells the operator to let the load balancer
    // listen on port 443.
    let url = match preferred.filter(|_| raw.http.external_url.is_empty()) {
        Some(name) if port == "443" || raw.http.proxy_protocol => {
            format!("https://{}", with_brackets(name))
        }
        Some(name) => format!("https://{}:{port}", with_brackets(name)),
        None => origin.clone(),
    };
    let is_nameless = raw.http.external_url.is_empty()
        && configured.is_empty()
        && !names.iter().any(|name| is_shared(name));
    let wildcard = certified.iter().find(|name| name.starts_with('*'));
    let warning = wildcard.filter(|_| is_nameless).map(|wildcard| {
        format!(
            "does not know the registry's name, because its certificate has only the wildcard {}. \
             Image sets therefore do not protect the images that they list under this registry's host name; set \
             http.external_url to the URL that clients use",
            wildcard.escape_debug()
        )
    });
    let hosts = names
        .iter()
        .flat_map(|name| [(*name).clone(), format!("{name}:{port}")]);
    let of_origin = origin.split('/').nth(2);
    let of_origin = of_origin.map(|host| host.trim_end_matches(":443").to_lowercase());
    let hosts = hosts.chain(of_origin).collect();
    (OwnNames { url, hosts }, warning)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The node is `node1.example:5000`, and its certificate file has the names `certified`.
    fn names_with(settings: &str, certified: &[&str]) -> (OwnNames, Option<String>) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("argosy.toml");
        let text = format!(
            "http.advertise = 'node1.example:5000'\ntls.certificate_file = 'a.crt'\n\
             tls.key_file = 'a.key'\n{settings}"
        );
        std::fs::write(&path, text).unwrap();
        let config = crate::config::load(Some(&path), [], &[]).unwrap().config;
        let certified = Vec::from_iter(certified.iter().map(|name| (*name).to_owned()));
        from_certified(&config, &certified)
    }

    #[test]
    fn clients_are_sent_to_a_name_that_the_certificate_is_valid_for() {
        let both = ["node1.example", "registry.example"];
        for (settings, certified, url) in [
            ("", &both[..], "https://registry.example:5000"),
            ("", &["node1.example"], "https://node1.example:5000"),
            ("", &["10.0.0.9"], "https://10.0.0.9:5000"),
            (
                "tls.hosts = ['R.example']",
                &["*.example"],
                "https://r.example:5000",
            ),
            (
                "http.external_url = 'https://r.example'",
                &["*.example"],
                "https://r.example",
            ),
            (
                "http.proxy_protocol = true\nhttp.trusted_proxies = ['10.0.0.1']",
                &both,
                "https://registry.example",
            ),
        ] {
            let (names, warning) = names_with(settings, certified);
            assert_eq!((names.url.as_str(), warning), (url, None));
            assert!(names.hosts.iter().any(|host| url.ends_with(host)), "{url}");
        }
    }

    #[test]
    fn a_wildcard_alone_is_no_name() {
        let (names, warning) = names_with("", &["*.example", "localhost"]);
        assert!(warning.unwrap().contains("http.external_url"));
        assert!(names.hosts.iter().all(|host| !host.contains('*')));
    }
}
