//! The configuration of HTTPS: the `[tls]` and `[acme]` sections.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tls::{AcmeOptions, CertificateSource, ChallengeType, TlsOptions};

use super::RawConfig;
use super::error::{ConfigError, invalid};
use super::values::{self, file};

/// The `[tls]` section of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSection {
    /// The DNS names and IP addresses under which clients reach the registry. The cluster's own CA issues a certificate
    /// for them, unless `certificate_file` is set.
    #[serde(deserialize_with = "values::list")]
    pub hosts: Vec<String>,
    /// A PEM file with the HTTP port's certificate, followed by its chain. If the path is empty, the node uses the
    /// cluster's CA, ACME or plain HTTP.
    pub certificate_file: PathBuf,
    /// A PEM file with the certificate's private key.
    pub key_file: PathBuf,
    /// A file with the CAs that issue client certificates. If the path is empty, clients are not asked for a
    /// certificate.
    pub client_ca_file: PathBuf,
    /// True if clients without a certificate are refused.
    #[serde(deserialize_with = "values::flag")]
    pub client_certificate_required: bool,
    /// True if a client certificate authenticates the client as the user named in its common name (CN).
    #[serde(deserialize_with = "values::flag")]
    pub client_certificate_login: bool,
}

/// The `[acme]` section of the configuration: certificates from an ACME CA such as Let's Encrypt.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct AcmeSection {
    /// The DNS names to order a certificate for. An empty list disables ACME.
    #[serde(deserialize_with = "values::list")]
    pub domains: Vec<String>,
    /// True if the operator agrees to the CA's terms of service.
    #[serde(deserialize_with = "values::flag")]
    pub accept_terms: bool,
    /// The contact address of the ACME account.
    pub email: String,
    /// The URL of the CA's ACME directory.
    pub directory_url: String,
    /// A file with the root certificate to trust when connecting to the ACME server, instead of the system's roots.
    pub ca_file: PathBuf,
    /// The type of ACME challenge that proves control of the domains.
    #[serde(deserialize_with = "values::choice")]
    pub challenge: AcmeChallenge,
}

impl Default for AcmeSection {
    fn default() -> Self {
        AcmeSection {
            domains: Vec::new(),
            accept_terms: false,
            email: String::new(),
            directory_url: "https://acme-v02.api.letsencrypt.org/directory".into(),
            ca_file: PathBuf::new(),
            challenge: AcmeChallenge::TlsAlpn,
        }
    }
}

/// The type of ACME challenge, as set by `acme.challenge`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum AcmeChallenge {
    /// The TLS-ALPN-01 challenge. Port 443 of each domain must be routed to a node's HTTP port.
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn,
    /// The HTTP-01 challenge. Port 80 of each domain must be routed to a node's HTTP port.
    #[serde(rename = "http-01")]
    Http,
}

pub(super) fn check(raw: &RawConfig, advertised: &str) -> Result<Option<TlsOptions>, ConfigError> {
    let section = &raw.tls;
    let certificate = match (
        file(&section.certificate_file),
        file(&section.key_file),
        acme(&raw.acme)?,
    ) {
        (None, None, None) if *section == TlsSection::default() => return Ok(None),
        (None, None, None) if !section.hosts.is_empty() => {
            CertificateSource::Cluster(hosts(&section.hosts, advertised)?)
        }
        (_, _, Some(_)) if !section.hosts.is_empty() => {
            return invalid("tls", "hosts", "cannot be combined with ACME");
        }
        (Some(certificate), Some(key), None) => {
            hosts(&section.hosts, advertised)?;
            CertificateSource::Files { certificate, key }
        }
        (None, None, Some(acme)) => CertificateSource::Acme(acme),
        (_, _, Some(_)) => {
            return invalid(
                "acme",
                "domains",
                "cannot be combined with tls.certificate_file or tls.key_file",
            );
        }
        (None, _, None) => {
            return invalid(
                "tls",
                "certificate_file",
                "this setting is required when other keys of [tls] are set",
            );
        }
        (Some(_), None, None) => {
            return invalid(
                "tls",
                "key_file",
                "this setting is required with tls.certificate_file",
            );
        }
    };
    let client_ca_file = file(&section.client_ca_file);
    if client_ca_file.is_none()
        && (section.client_certificate_required || section.client_certificate_login)
    {
        return invalid(
            "tls",
            "client_ca_file",
            "a CA file is required for client certificates",
        );
    }
    Ok(Some(TlsOptions {
        certificate,
        client_ca_file,
        client_certificate_required: section.client_certificate_required,
    }))
}

impl TlsSection {
    /// Returns true if the cluster's own CA issues this node's certificate.
    pub fn uses_cluster_ca(&self) -> bool {
        !self.hosts.is_empty() && file(&self.certificate_file).is_none()
    }

    /// Returns the names for which the cluster's CA issues a certificate, as a sorted, comma-separated list that can be
    /// compared between nodes. Comparing the nodes' certificates would not work, because each certificate also contains
    /// its node's own address.
    pub fn host_list(&self) -> String {
        if !self.uses_cluster_ca() {
            return String::new();
        }
        let hosts = BTreeSet::from_iter(self.hosts.iter().map(|host| normalized(host)));
        Vec::from_iter(hosts).join(",")
    }
}

fn normalized(name: &str) -> String {
    name.trim().trim_end_matches('.').to_lowercase()
}

fn is_name(name: &str) -> bool {
    name.len() <= 253
        && name.split('.').all(|label| {
            !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        })
}

/// Validates the configured host names. Adds this node's own address, `localhost` and `127.0.0.1`, so that clients
/// can also connect without the load balancer. Adds `::1` too if the node advertises an IPv6 address.
fn hosts(given: &[String], advertised: &str) -> Result<Vec<String>, ConfigError> {
    let is_host = |host: &String| is_name(host) || host.parse::<std::net::IpAddr>().is_ok();
    let mut hosts = Vec::from_iter(given.iter().map(|host| normalized(host)));
    if hosts.len() > 100 || !hosts.iter().all(is_host) {
        return invalid(
            "tls",
            "hosts",
            "must be at most 100 DNS names or IP addresses, without a scheme or port",
        );
    }
    let own = advertised
        .rsplit_once(':')
        .unwrap_or_default()
        .0
        .trim_matches(['[', ']']);
    hosts.extend(
        [own, "localhost", "127.0.0.1"]
            .map(normalized)
            .into_iter()
            .filter(is_host),
    );
    if own.parse::<std::net::Ipv6Addr>().is_ok() {
        hosts.push("::1".to_owned());
    }
    hosts.sort();
    hosts.dedup();
    Ok(hosts)
}

fn acme(section: &AcmeSection) -> Result<Option<AcmeOptions>, ConfigError> {
    if *section == AcmeSection::default() {
        return Ok(None);
    }
    let mut domains: Vec<String> = section
        .domains
        .iter()
        .map(|domain| normalized(domain))
        .collect();
    domains.sort();
    domains.dedup();
    if !(1..=100).contains(&domains.len()) || !domains.iter().all(|domain| is_name(domain)) {
        return invalid(
            "acme",
            "domains",
            "must be 1 to 100 DNS names, without wildcards or ports",
        );
    }
    if !section.accept_terms {
        return invalid(
            "acme",
            "accept_terms",
            "must be true: ordering a certificate accepts the CA's terms of service",
        );
    }
    if !values::is_url(&section.directory_url, &["https"]) {
        return invalid("acme", "directory_url", "must be an https URL");
    }
    Ok(Some(AcmeOptions {
        domains,
        directory_url: section.directory_url.clone(),
        email: Some(section.email.trim().to_owned()).filter(|email| !email.is_empty()),
        ca_file: file(&section.ca_file),
        challenge: match section.challenge {
            AcmeChallenge::TlsAlpn => ChallengeType::TlsAlpn,
            AcmeChallenge::Http => ChallengeType::Http,
        },
    }))
}
