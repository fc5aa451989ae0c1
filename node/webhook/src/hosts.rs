//! The allowlist of hosts that teams' webhooks may send requests to.

use metadata::resource::{self, Invalid};
use metadata::view::{MetadataView, ViewError};
use proto::resource::{AllowedHost, Webhook};
use reqwest::Url;

metadata::plain_kind! {
    /// The resource kind for an allowed host. Its name is `HOST` or `HOST:PORT`, and a leading `*.` matches any
    /// subdomain.
    pub AllowedHosts(AllowedHost) = "allowed-host",
    fn validate(name: &str, _: &AllowedHost) -> Result<(), Invalid> {
        let example = name.strip_prefix("*.").map_or(name.to_owned(), |domain| format!("a.{domain}"));
        if example.contains('*') || !allows(name, &format!("https://{example}")) {
            return Err(Invalid("host: expected ci.example.com, *.example.com or 10.0.0.5:8080, without a scheme or path".to_owned()));
        }
        Ok(())
    }
}

/// Returns true if the allowlist entry matches the URL. An entry without a port only matches the default port of the
/// URL's scheme.
fn allows(entry: &str, url: &str) -> bool {
    let Ok(url) = Url::parse(url) else {
        return false;
    };
    let Some((host, port)) = url.host_str().zip(url.port_or_known_default()) else {
        return false;
    };
    let matches = |text: &str| oci::glob_matches(entry, text);
    matches(&format!("{host}:{port}")) || (url.port().is_none() && matches(host))
}

impl AllowedHosts {
    /// Returns true if requests may be sent to the webhook. A team's webhook must use a host on the allowlist, whereas
    /// an administrator's webhook may use any host.
    pub(crate) fn allow_delivery(
        view: &dyn MetadataView,
        webhook: &Webhook,
    ) -> Result<bool, ViewError> {
        Ok(webhook.team.is_empty() || AllowedHosts::allow(view, &webhook.url)?)
    }

    /// Returns true if the allowlist entry `name` matches the host of `url`.
    pub fn covers(name: &str, url: &str) -> bool {
        allows(name, url)
    }

    /// Returns an allowlist entry for the host and port of `url`, or `None` if `url` has no host.
    pub fn entry_for(url: &str) -> Option<String> {
        let url = Url::parse(url).ok()?;
        let host = url.host_str()?;
        Some(match url.port() {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        })
    }

    /// Returns true if an administrator has allowed the host of `url`.
    pub fn allow(view: &dyn MetadataView, url: &str) -> Result<bool, ViewError> {
        let entries = resource::list::<AllowedHosts>(view, "", None, usize::MAX)?;
        Ok(entries.iter().any(|entry| allows(&entry.name, url)))
    }
}

#[cfg(test)]
mod tests {
    use metadata::resource::Kind as _;

    use super::*;

    #[test]
    fn only_the_host_and_port_count() {
        for (entry, url, expected) in [
            ("ci.test", "https://CI.test:443/a", true),
            ("*.ci.test", "http://a.b.ci.test", true),
            ("[::1]:81", "http://[::1]:81", true),
            ("ci.test", "https://ci.test:22", false),
            ("ci.test", "https://ci.test@other.test", false),
            ("*.ci.test", "https://other.test/.ci.test", false),
            ("*.ci.test", "https://otherci.test", false),
        ] {
            assert_eq!(AllowedHosts::validate(entry, &AllowedHost {}), Ok(()));
            assert_eq!(allows(entry, url), expected, "{entry} {url}");
            assert!(allows(&AllowedHosts::entry_for(url).unwrap(), url), "{url}");
        }
        for entry in [
            "*",
            "ci.*",
            "*.0.0.1",
            "https://ci.test",
            "ci.test/a",
            "a@ci.test",
        ] {
            assert!(
                AllowedHosts::validate(entry, &AllowedHost {}).is_err(),
                "{entry}"
            );
        }
    }
}
