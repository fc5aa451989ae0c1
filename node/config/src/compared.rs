//! Per-node settings that should be equal on all nodes that store blobs. Otherwise, behind a load balancer, a request's
//! result depends on which node receives it.

use std::path::Path;

use super::{BlobDuty, RawConfig};

/// One setting of a node, in a form that can be compared with other nodes and shown to an administrator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compared {
    /// The setting's key, such as `http.prefix`.
    pub key: &'static str,
    /// The region whose nodes should agree on the setting. It is empty if the whole cluster should.
    pub scope: String,
    /// The value as text, without secrets.
    pub value: String,
}

/// Returns the settings to compare. Edges and witnesses have only `bucket.url`, because their other settings may differ.
pub fn of(raw: &RawConfig) -> Vec<Compared> {
    let within = |scope: &str, (key, value)| Compared {
        key,
        scope: scope.to_owned(),
        value,
    };
    let bucket = ("bucket.url", url(&raw.bucket.url));
    if raw.node.blobs != BlobDuty::Hold {
        return vec![within("", bucket)];
    }
    let (http, tls) = (&raw.http, &raw.tls);
    let open = toml::Value::try_from(http.open).map(|open| open.to_string());
    // Each region may have a load balancer and a host name of its own.
    let regional = [
        ("acme.domains", list(&raw.acme.domains)),
        ("http.absolute_urls", http.absolute_urls.to_string()),
        ("http.external_url", url(&http.external_url)),
        ("http.proxy_protocol", http.proxy_protocol.to_string()),
        ("http.trusted_proxies", networks(&http.trusted_proxies)),
        ("tls.certificate_file", presence(&tls.certificate_file)),
    ];
    let global = [
        ("auth.htpasswd_file", presence(&raw.auth.htpasswd_file)),
        ("bucket.metadata", raw.bucket.metadata.to_string()),
        bucket,
        ("http.cors_origins", list(&http.cors_origins)),
        ("http.open", open.unwrap_or_default()),
        (
            "http.prefix",
            format!("{:?}", http.prefix.trim_matches('/')),
        ),
        ("scan.trivy", presence(&raw.scan.trivy)),
        ("tls.client_ca_file", presence(&tls.client_ca_file)),
        (
            "tls.client_certificate_login",
            tls.client_certificate_login.to_string(),
        ),
        (
            "tls.client_certificate_required",
            tls.client_certificate_required.to_string(),
        ),
    ];
    let regional = regional.map(|one| within(&raw.node.region, one));
    let global = global.map(|one| within("", one));
    regional.into_iter().chain(global).collect()
}

fn list(items: &[String]) -> String {
    let mut items = Vec::from_iter(items.iter().map(|item| item.to_lowercase()));
    items.sort();
    format!("[{}]", items.join(", "))
}

/// Writes each address as a network, so that `10.0.0.1` equals `10.0.0.1/32`.
fn networks(items: &[String]) -> String {
    let networks = super::check::trusted_proxies(items).unwrap_or_default();
    list(&Vec::from_iter(networks.iter().map(ToString::to_string)))
}

fn url(text: &str) -> String {
    format!("{:?}", input::without_password(text.trim_end_matches('/')))
}

/// Only the presence of a file is compared, because its path may differ between machines.
fn presence(path: &Path) -> String {
    let is_set = !path.as_os_str().is_empty();
    if is_set { "it set" } else { "it unset" }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compared(text: &str) -> Vec<Compared> {
        of(&toml::from_str(text).unwrap())
    }

    #[test]
    fn only_differences_that_clients_can_notice_count() {
        let one = "http = { listen = 'a:1', prefix = '/x/', trusted_proxies = ['::1', '10.0.0.1'] }\nscan.trivy = '/a'";
        let other = "http = { listen = 'b:2', prefix = '/x', trusted_proxies = ['10.0.0.1/32', '::1'] }\nscan.trivy = '/b'";
        assert_eq!(compared(one), compared(other));
        assert_ne!(compared("scan.trivy = '/a'"), compared(""));
        assert_eq!(compared("node.blobs = 'cache'").len(), 1);
    }

    #[test]
    fn a_password_in_a_url_is_not_reported() {
        let all = compared("bucket.url = 's3://ann:hunter2@bucket/prefix'");
        assert!(!format!("{all:?}").contains("hunter2"), "{all:?}");
    }
}
