//! The requests that only another Argosy cluster understands, apart from its event feed. See [`crate::headers`].

use std::time::Duration;

use oci::{Reference, RepositoryName};
use reqwest::header::HeaderValue;
use reqwest::{Method, Response};

use super::{Remote, http};
use crate::headers;
use registry::content::Result;

const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if the response comes from a cache that lacks the content and was asked not to fetch it from its
/// upstream.
pub(super) fn is_uncached(response: &Response) -> bool {
    http::header(response, headers::STORED) == Some(headers::UNCACHED)
}

impl Remote {
    fn with_header(mut self, name: &'static str, text: &str) -> Remote {
        if let Ok(value) = HeaderValue::from_str(text) {
            self.headers.insert(name, value);
        }
        self
    }

    /// Returns a client that identifies itself as the pull-through cache of the cluster with this `fingerprint`. If
    /// `namespace` is given, the client sends it as the `ns` parameter, which asks a mirror for the images of that
    /// registry.
    pub(crate) fn for_cache(self, fingerprint: &str, namespace: Option<&str>) -> Remote {
        Remote {
            namespace: namespace.map(str::to_owned),
            is_for_cache: true,
            ..self.with_header(headers::CACHE, fingerprint)
        }
    }

    /// Returns a client that asks a cache for only the content that the cache has stored.
    pub(crate) fn only_stored(self) -> Remote {
        self.with_header(headers::STORED, headers::ONLY)
    }

    /// Returns a client that tells another Argosy cluster that its requests come from a sync rule.
    pub(crate) fn for_sync(self) -> Remote {
        self.with_header(headers::PURPOSE, "sync")
    }

    /// Returns a client whose manifest HEADs ask an Argosy cluster for 404 if one of the manifest's blobs is
    /// unreadable.
    pub(super) fn for_repair(self) -> Remote {
        self.with_header(headers::PURPOSE, headers::REPAIR)
    }

    /// Returns a client that lets a remote cache fetch from its upstream. This undoes [`Remote::only_stored`].
    pub(crate) fn through_caches(mut self) -> Remote {
        self.headers.remove(headers::STORED);
        self
    }

    /// Sends a request with `value` in the header [`headers::SYNC`]. The request is a HEAD of `image`, or a GET of
    /// `/v2/` if no image is given. Returns the same header from the response, which only an Argosy cluster sets.
    pub(crate) async fn ask_sync_peer(
        &self,
        value: &str,
        image: Option<(&RepositoryName, &Reference)>,
    ) -> Result<Option<String>> {
        let remote = self.clone().with_header(headers::SYNC, value);
        let response = match image {
            Some((repository, reference)) => {
                let head = remote.request_manifest(Method::HEAD, repository, reference);
                head.await?
            }
            None => remote.ping().await?,
        };
        if response.status().is_server_error() {
            return http::success(response, "/v2/").await.map(|_| None);
        }
        Ok(http::header(&response, headers::SYNC).map(str::to_owned))
    }

    /// Returns true if the remote registry is this cluster itself. The registry detects that from the fingerprint that
    /// was passed to [`Remote::for_cache`].
    pub(crate) async fn is_own_cluster(&self) -> bool {
        let ping = self.small(Method::GET, self.url("")).timeout(PING_TIMEOUT);
        let Ok(ping) = ping.build() else { return false };
        let response = self.execute(ping).await;
        response.is_ok_and(|response| http::header(&response, headers::CACHE) == Some(headers::OWN))
    }
}
