//! Detects image names and upstream addresses that refer to this cluster, so that the cluster never becomes its own
//! upstream.

use metadata::query;
use metadata::view::MetadataView;
use oci::canonical_host;
use proto::resource::{RemoteEndpoint, RemoteSecret};

use super::Cache;
use crate::headers::own_fingerprint;
use registry::content::Result;

/// The URL and host names under which clients reach this cluster.
#[derive(Clone, Debug, Default)]
pub struct OwnNames {
    /// The URL (scheme and host) that clients are advised to use.
    pub url: String,
    /// The cluster's host names. Each name includes its port, unless the port is 443. The nodes' own HTTP addresses are
    /// recognized without being listed here.
    pub hosts: Vec<String>,
}

impl OwnNames {
    pub(super) fn has(&self, host: &str) -> bool {
        let host = canonical_host(host);
        self.hosts.iter().any(|own| *own == host)
    }
}

fn is_node_address(view: &dyn MetadataView, host: &str) -> Result<bool> {
    let nodes = query::nodes(view)?;
    Ok(nodes.iter().any(|node| node.http_address == host))
}

impl Cache {
    /// Returns true if `host` is a name under which clients reach this cluster. `host` must include the port, unless
    /// the port is 443.
    pub fn is_own_host(&self, view: &dyn MetadataView, host: &str) -> Result<bool> {
        Ok(self.own_names.has(host) || is_node_address(view, host)?)
    }

    /// Returns true if `url` is this cluster's recommended URL, or the address of one of its nodes. The cluster's other
    /// names do not count, because another registry may listen on another port under such a name.
    pub fn is_own_url(&self, view: &dyn MetadataView, url: &str) -> Result<bool> {
        let host = url.split_once("://").map_or(url, |(_, host)| host);
        Ok(url == self.own_names.url || is_node_address(view, host)?)
    }

    /// Returns true if a request to `endpoint` arrives at this cluster, for example through a load balancer whose name
    /// the cluster does not know.
    pub async fn reaches_itself(&self, endpoint: &RemoteEndpoint, secret: &RemoteSecret) -> bool {
        let (Ok(remote), Ok(fingerprint)) = (
            self.connector.connect(endpoint, secret),
            own_fingerprint(&self.local),
        ) else {
            return false;
        };
        remote.for_cache(&fingerprint, None).is_own_cluster().await
    }

    /// Returns true if `fingerprint` identifies this cluster. The fingerprint comes from a request's
    /// [`crate::headers::CACHE`] header.
    pub fn is_own_fingerprint(&self, fingerprint: &str) -> bool {
        own_fingerprint(&self.local).is_ok_and(|own| own == fingerprint)
    }
}
