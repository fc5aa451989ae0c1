//! A client of the distribution API.

mod argosy;
mod auth;
mod blobs;
mod connect;
pub(crate) mod error;
mod feed;
mod helper;
mod http;
mod link;
mod lists;
mod outage;
mod push;
mod resolve;
mod send;
mod upload;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use oci::{Digest, MediaType, Reference, RepositoryName, Tag, media_type};
use proto::mirror::TagFreshness;
use quick_cache::sync::Cache;
use reqwest::header::{ACCEPT, CONTENT_TYPE, HeaderMap, WARNING};
use reqwest::{Client, Method, RequestBuilder, Response, Url};
use tokio::sync::Semaphore;

pub use auth::Challenge;
pub(crate) use connect::split_path;
pub use connect::{Connector, normalize_endpoint, normalize_upstream};
pub(crate) use send::Throttle;

use self::auth::{Authenticator, Login};
use crate::headers;
use registry::content::optional;
use registry::content::{ByteStream, Document, Source};
use registry::content::{ContentError, Result};

/// The timeout for all requests except blob transfers.
const SMALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A download fails if it receives no data for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of concurrent manifest and list requests to one registry.
const READS_AT_ONCE: usize = 16;
/// The maximum number of concurrent background blob downloads from one registry. On a slow link, more downloads would
/// only delay the completion of every image.
const DOWNLOADS_AT_ONCE: usize = 8;
const OTHER_ORIGINS_MAX: usize = 16;
const UPLOADS_MAX: usize = 64;
const MANIFEST_TYPES: [&str; 4] = [
    media_type::OCI_INDEX,
    media_type::OCI_MANIFEST,
    media_type::DOCKER_MANIFEST_LIST,
    media_type::DOCKER_MANIFEST,
];
const DIGEST_HEADER: &str = "docker-content-digest";

/// A client for one remote registry. Clones share connections, tokens and concurrency limits.
#[derive(Clone)]
pub(crate) struct Remote {
    client: Client,
    base: Url,
    /// The `ns` query parameter, which tells a mirror from which registry the images should come.
    namespace: Option<String>,
    /// The headers that are added to every request.
    headers: HeaderMap,
    authenticator: Arc<Authenticator>,
    /// The authenticators for other registries that this registry redirects to, keyed by origin.
    others: Arc<Cache<String, Arc<Authenticator>>>,
    is_pinged: Arc<AtomicBool>,
    /// The end of the pause that the registry has asked for with `Retry-After`.
    paused_until: Arc<parking_lot::Mutex<Option<tokio::time::Instant>>>,
    manifest_max_bytes: runtime::Live<usize>,
    reads: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    link: Arc<link::Link>,
    /// True for background jobs. No client is waiting for them, so they wait and retry after rate limits and outages.
    is_background: bool,
    is_for_cache: bool,
    /// If true, requests ask a remote Argosy cluster for linearizable reads, overriding its configured read level.
    pub(crate) is_linearizable: bool,
    /// The latest error of a stalled download. It is cleared when a stalled download resumes.
    pub(crate) stall: tokio::sync::watch::Sender<Option<String>>,
    uploads: Arc<Cache<(RepositoryName, Digest), upload::Upload>>,
    /// Notified whenever an upload sends a chunk, so that stalled uploads can be detected.
    moved: tokio::sync::watch::Sender<()>,
}

fn pull_scope(repository: &RepositoryName) -> String {
    format!("repository:{repository}:pull")
}

fn image_name(repository: &RepositoryName, reference: &Reference) -> String {
    let separator = if reference.tag().is_some() { ':' } else { '@' };
    format!("{repository}{separator}{reference}")
}

fn freshness(response: &Response) -> TagFreshness {
    if http::header(response, WARNING).is_some_and(|text| text.starts_with("110 ")) {
        TagFreshness::Stale
    } else if http::header(response, headers::CACHE) == Some(headers::INCOMPLETE) {
        TagFreshness::Incomplete
    } else {
        TagFreshness::Current
    }
}

fn timed_out(_: tokio::time::error::Elapsed) -> ContentError {
    ContentError::unavailable("the remote registry timed out")
}

impl Remote {
    fn new(
        client: Client,
        base: Url,
        login: Login,
        manifest_max_bytes: runtime::Live<usize>,
    ) -> Remote {
        Remote {
            authenticator: Arc::new(Authenticator::new(login, base.clone())),
            others: Arc::new(Cache::new(OTHER_ORIGINS_MAX)),
            namespace: None,
            headers: HeaderMap::new(),
            is_pinged: Arc::default(),
            paused_until: Arc::default(),
            is_background: false,
            is_for_cache: false,
            is_linearizable: false,
            stall: tokio::sync::watch::Sender::new(None),
            uploads: Arc::new(Cache::new(UPLOADS_MAX)),
            moved: tokio::sync::watch::Sender::new(()),
            client,
            base,
            manifest_max_bytes,
            reads: Arc::new(Semaphore::new(READS_AT_ONCE)),
            downloads: Arc::new(Semaphore::new(DOWNLOADS_AT_ONCE)),
            link: Arc::default(),
        }
    }

    /// Returns a client for background jobs, which waits and retries after a 429 response or a brief network failure.
    pub(crate) fn in_background(self) -> Remote {
        Remote {
            is_background: true,
            ..self
        }
    }

    /// Returns true if the connection has both failed and worked recently, so that a new failure is probably brief.
    pub(crate) fn is_flapping(&self) -> bool {
        self.link.is_unreliable() && self.link.was_just_up()
    }

    /// Returns true if any request has received data from the registry in the last few seconds.
    pub(crate) fn is_receiving(&self) -> bool {
        self.link.was_just_up()
    }

    /// Returns true if `/v2/` is unreachable or returns a server error. This distinguishes an outage from a single
    /// failing request.
    pub(crate) async fn is_down(&self) -> bool {
        self.ping()
            .await
            .map_or(true, |response| response.status().is_server_error())
    }

    async fn probe(&self) -> Result<()> {
        let has_login = self.authenticator.has_login();
        let response = if has_login {
            self.send(self.small(Method::GET, self.url("")), "").await?
        } else {
            self.ping().await?
        };
        // Without credentials, a 401 is acceptable: Docker Hub always returns it for `/v2/` but still allows anonymous
        // pulls.
        if !has_login && response.status() == reqwest::StatusCode::UNAUTHORIZED {
            return Ok(());
        }
        http::success(response, "the registry API /v2/")
            .await
            .map(drop)
    }

    fn url(&self, path: &str) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("/v2/{path}"));
        if path.is_empty() {
            url
        } else {
            self.with_namespace(url)
        }
    }

    fn with_namespace(&self, mut url: Url) -> Url {
        if let Some(namespace) = &self.namespace
            && url.query_pairs().all(|(name, _)| name != "ns")
        {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        url
    }

    fn small(&self, method: Method, url: Url) -> RequestBuilder {
        let request = self.client.request(method, url).timeout(SMALL_TIMEOUT);
        if self.is_linearizable {
            request.header("argosy-read", "linearizable")
        } else {
            request
        }
    }

    /// Requests a manifest, and returns the response whatever its status is.
    async fn request_manifest(
        &self,
        method: Method,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Response> {
        let request = self.small(
            method,
            self.url(&format!("{repository}/manifests/{reference}")),
        );
        self.send(
            request.header(ACCEPT, MANIFEST_TYPES.join(", ")),
            &pull_scope(repository),
        )
        .await
    }

    async fn manifest_response(
        &self,
        method: Method,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Response> {
        let response = self.request_manifest(method, repository, reference).await?;
        self.answer(response, &image_name(repository, reference))
            .await
    }

    /// Returns a manifest's digest. If the registry is an Argosy cache, also returns the tag's freshness as that cache
    /// reports it.
    pub(crate) async fn resolve_with_freshness(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<(Digest, TagFreshness)> {
        let head = self.request_manifest(Method::HEAD, repository, reference);
        let head = head.await?;
        let is_absent = head.status() == reqwest::StatusCode::NOT_FOUND;
        match self.answer(head, &image_name(repository, reference)).await {
            // Retry with GET. Some registries refuse all HEAD requests. Also, only a GET response has a body, which can
            // explain a refusal or show that a 404 came from a registry rather than a proxy.
            Err(ContentError::Denied(_) | ContentError::Invalid(_)) => {}
            Err(ContentError::Unavailable(_)) if is_absent => {}
            Err(error) => return Err(error),
            Ok(response) => {
                let named = http::header(&response, DIGEST_HEADER)
                    .and_then(|text| Digest::parse(text).ok());
                if let Some(digest) = reference.digest().copied().or(named)
                    && (named.is_some() || !outage::is_web_page(&response))
                {
                    return Ok((digest, freshness(&response)));
                }
            }
        }
        let document = self.manifest(repository, reference).await?;
        Ok((document.digest, TagFreshness::Current))
    }
}

#[async_trait]
impl Source for Remote {
    async fn names(&self, repository: Option<&RepositoryName>) -> Result<Vec<String>> {
        let Some(repository) = repository else {
            return self
                .list("_catalog", "registry:catalog:*", "the catalog")
                .await;
        };
        let (path, what) = (
            format!("{repository}/tags/list"),
            format!("the tag list of {repository}"),
        );
        self.list(&path, &pull_scope(repository), &what).await
    }

    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        Ok(self
            .names(None)
            .await?
            .iter()
            .flat_map(|name| RepositoryName::parse(name))
            .collect())
    }

    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>> {
        Ok(self
            .names(Some(repository))
            .await?
            .iter()
            .flat_map(|name| Tag::parse(name))
            .collect())
    }

    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest> {
        Ok(self.resolve_with_freshness(repository, reference).await?.0)
    }

    async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Document> {
        let _turn = self.reads.acquire().await;
        let response = self
            .manifest_response(Method::GET, repository, reference)
            .await?;
        let content_type =
            http::header(&response, CONTENT_TYPE).and_then(|text| MediaType::parse(text).ok());
        let max_bytes = *self.manifest_max_bytes.get();
        let body = http::read(response, max_bytes).await?;
        match Document::check(reference.digest(), content_type.as_ref(), body) {
            Ok(document) => Ok(document),
            Err(error) => Err(self.unless_outage(error).await),
        }
    }

    async fn is_cache(&self, repository: &RepositoryName) -> Result<bool> {
        if !self.headers.contains_key(headers::STORED) {
            return Ok(false);
        }
        // Request a manifest that cannot exist, by using the digest of empty content. A cache reports that manifest as
        // uncached, which distinguishes a cache from an ordinary repository.
        let absent = Reference::Digest(Digest::of(oci::Algorithm::Sha256, b""));
        let response = self.request_manifest(Method::HEAD, repository, &absent);
        Ok(argosy::is_uncached(&response.await?))
    }

    async fn is_deleted(&self, repository: &RepositoryName, reference: &Reference) -> Result<bool> {
        let response = self.request_manifest(Method::GET, repository, reference);
        let response = response.await?;
        if argosy::is_uncached(&response) {
            return Ok(false);
        }
        let found = self
            .proven_answer(response, &image_name(repository, reference))
            .await;
        Ok(optional(found)?.is_none())
    }

    async fn referrers(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Result<Vec<Digest>> {
        let found = self.referrer_descriptors(repository, subject).await?;
        Ok(found.iter().map(|referrer| referrer.digest).collect())
    }

    async fn blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        Ok(self.download(repository, digest).await?.1)
    }
}
