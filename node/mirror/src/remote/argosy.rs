//! The requests that only another Argosy cluster understands, apart from its event feed. See [`crate::headers`].

use std::time::Duration;

use reqwest::Method;
use reqwest::header::HeaderValue;

use super::{Remote, http};
use crate::headers;

const PING_TIMEOUT: Duration = Duration::from_secs(5);

impl Remote {
    fn with_header(mut self, name: &'static str, text: &str) -> Remote {
        if let Ok(value) = HeaderValue::from_str(text) {
            self.headers.insert(name, value);
        }
        self
    }

    /// Returns a client for the pull-through cache of the cluster `fingerprint`. If `namespace` is given, the client
    /// asks a mirror for the images of that registry.
    pub(crate) fn for_cache(self, fingerprint: &str, namespace: Option<&str>) -> Remote {
        Remote {
            namespace: namespace.map(str::to_owned),
            ..self.with_header(headers::CACHE, fingerprint)
        }
    }

    /// Returns true if the registry recognises the fingerprint of [`Remote::for_cache`] as its own.
    pub(crate) async fn is_own_cluster(&self) -> bool {
        let ping = self.small(Method::GET, self.url("")).timeout(PING_TIMEOUT);
        let Ok(ping) = ping.build() else { return false };
        let response = self.execute(ping).await;
        response.is_ok_and(|response| http::header(&response, headers::CACHE) == Some(headers::OWN))
    }
}
