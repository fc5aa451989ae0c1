//! A DNS resolver that stops host names in redirects, token realms and upload URLs from reaching a cloud metadata
//! service.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use futures::future::BoxFuture;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

/// The IPv6 addresses of Amazon's and Google's metadata services. They are listed here because they are not link-local.
const METADATA: [Ipv6Addr; 2] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
];

type Lookup = fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

pub(super) fn is_link_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local() || METADATA.contains(&address),
    }
}

/// A DNS resolver that drops link-local addresses. The client connects to exactly the addresses that were checked,
/// which prevents DNS rebinding.
pub(super) struct Resolver {
    /// The host names of the registry and the proxy. The operator configured them, so they are not filtered.
    configured: Vec<String>,
    lookup: Lookup,
}

impl Resolver {
    pub(super) fn new(configured: Vec<String>) -> Resolver {
        let lookup: Lookup = |host| Box::pin(trust::web::look_up(host));
        Resolver { configured, lookup }
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let is_configured = self.configured.iter().any(|host| host == name.as_str());
        let found = (self.lookup)(name.as_str().to_owned());
        Box::pin(async move {
            let mut addresses = found.await?;
            addresses.retain(|address| is_configured || !is_link_local(address.ip()));
            if addresses.is_empty() {
                return Err(
                    io::Error::other("the name resolves only to link-local addresses").into(),
                );
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing is dialled.
    #[tokio::test]
    async fn only_a_configured_host_may_resolve_to_a_link_local_address() {
        let resolver = Resolver {
            configured: vec!["registry.example".to_owned()],
            lookup: |host| {
                let all = [
                    "169.254.1.1:0",
                    "[fe80::1]:0",
                    "[::ffff:169.254.1.1]:0",
                    "[fd00:ec2::254]:0",
                    "192.0.2.1:0",
                ];
                let count = if host == "mixed.example" { 5 } else { 4 };
                Box::pin(async move {
                    Ok(all[..count]
                        .iter()
                        .map(|text| text.parse().unwrap())
                        .collect())
                })
            },
        };
        let resolve = async |host: &str| {
            resolver
                .resolve(host.parse().unwrap())
                .await
                .map(Vec::from_iter)
        };
        assert!(
            resolve("cdn.example")
                .await
                .unwrap_err()
                .to_string()
                .contains("link-local")
        );
        assert_eq!(
            resolve("mixed.example").await.unwrap(),
            ["192.0.2.1:0".parse().unwrap()]
        );
        assert_eq!(resolve("registry.example").await.unwrap().len(), 4);
    }
}
