//! A client of the distribution API.

mod auth;
mod connect;
mod helper;
mod http;
mod push;
mod resolve;

use std::sync::LazyLock;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use input::Limits;
use oci::{Descriptor, Digest, Manifest, MediaType, Reference, RepositoryName, Tag, media_type};
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use runtime::metrics::Counter;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub use auth::Challenge;
pub use connect::{Connector, normalize_endpoint};

use self::auth::{Authenticator, Login};
use crate::error::optional;
use crate::store::{ByteStream, Document, Source, fallback_tag};
use crate::{MirrorError, Result};

/// For everything but the bytes of a blob.
const SMALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A download that brings nothing for this long has failed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Manifests and lists being read from one registry.
const READS_AT_ONCE: usize = 16;
const PAGE_MAX_BYTES: usize = 16 << 20;
const PAGES_MAX: usize = 10_000;
const NAMES_MAX: usize = 1_000_000;
const REFERRERS_MAX: usize = 1000;
/// Artifact Registry adds a table for each manifest to a tag list.
const NAMES_PAGE: Limits = Limits {
    bytes: PAGE_MAX_BYTES,
    values: NAMES_MAX,
    tables: NAMES_MAX,
    ..Limits::SMALL
};
const REFERRERS_PAGE: Limits = Limits {
    bytes: PAGE_MAX_BYTES,
    values: 100 * REFERRERS_MAX,
    ..Limits::SMALL
};
const MANIFEST_TYPES: [&str; 4] = [
    media_type::OCI_INDEX,
    media_type::OCI_MANIFEST,
    media_type::DOCKER_MANIFEST_LIST,
    media_type::DOCKER_MANIFEST,
];
const DIGEST_HEADER: &str = "docker-content-digest";

static REQUESTS: LazyLock<Counter<3>> = LazyLock::new(|| {
    Counter::new(
        "argosy_remote_requests_total",
        "Requests to upstreams and sync targets.",
        ["registry", "method", "status"],
    )
});

pub(crate) struct Remote {
    client: Client,
    base: Url,
    authenticator: Authenticator,
    manifest_max_bytes: usize,
    reads: Semaphore,
}

/// A page of tags or of the catalog.
#[derive(Deserialize)]
struct Names {
    #[serde(alias = "repositories")]
    tags: Option<Vec<String>>,
}

fn pull_scope(repository: &RepositoryName) -> String {
    format!("repository:{repository}:pull")
}

fn timed_out(_: tokio::time::error::Elapsed) -> MirrorError {
    MirrorError::unavailable("the remote registry timed out")
}

impl Remote {
    fn new(client: Client, base: Url, login: Login, manifest_max_bytes: usize) -> Remote {
        Remote {
            authenticator: Authenticator::new(login, base.clone()),
            client,
            base,
            manifest_max_bytes,
            reads: Semaphore::new(READS_AT_ONCE),
        }
    }

    fn url(&self, path: &str) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("/v2/{path}"));
        url
    }

    /// Logs in when challenged, and then repeats the request unless its body is a stream.
    async fn send(&self, request: RequestBuilder, scopes: &str) -> Result<Response> {
        let (mut request, mut may_repeat) = (request.build()?, true);
        loop {
            let (again, method) = (
                request.try_clone().filter(|_| may_repeat),
                request.method().clone(),
            );
            // Upload locations and page links may name any host.
            if request.url().origin() == self.base.origin()
                && let Some(value) = self
                    .authenticator
                    .authorization(&self.client, scopes)
                    .await?
            {
                request.headers_mut().insert(AUTHORIZATION, value);
            }
            let outcome = http::execute(&self.client, request).await;
            let status = outcome.as_ref().ok().map(Response::status);
            REQUESTS.add(
                [
                    self.base.authority(),
                    method.as_str(),
                    status.as_ref().map_or("none", StatusCode::as_str),
                ],
                1,
            );
            let response = outcome?;
            let is_challenge = response.status() == StatusCode::UNAUTHORIZED
                && response.url().origin() == self.base.origin();
            match again {
                Some(again)
                    if is_challenge && self.authenticator.challenged(&response, scopes)? =>
                {
                    (request, may_repeat) = (again, false)
                }
                _ => return Ok(response),
            }
        }
    }

    fn small(&self, method: Method, url: Url) -> RequestBuilder {
        self.client.request(method, url).timeout(SMALL_TIMEOUT)
    }

    async fn manifest_response(
        &self,
        method: Method,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Response> {
        let request = self.small(
            method,
            self.url(&format!("{repository}/manifests/{reference}")),
        );
        let response = self
            .send(
                request.header(ACCEPT, MANIFEST_TYPES.join(", ")),
                &pull_scope(repository),
            )
            .await?;
        let separator = if reference.tag().is_some() { ':' } else { '@' };
        http::success(response, &format!("{repository}{separator}{reference}")).await
    }

    async fn blob_response(
        &self,
        method: Method,
        repository: &RepositoryName,
        digest: &Digest,
        scopes: &str,
    ) -> Result<(Option<u64>, Response)> {
        let request = self
            .client
            .request(method, self.url(&format!("{repository}/blobs/{digest}")));
        let response = timeout(IDLE_TIMEOUT, self.send(request, scopes))
            .await
            .map_err(timed_out)??;
        let response = http::success(response, &format!("the blob {digest}")).await?;
        Ok((
            http::header(&response, CONTENT_LENGTH).and_then(|length| length.parse().ok()),
            response,
        ))
    }

    /// Without downloading it.
    pub(crate) async fn blob_size(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<u64>> {
        let scope = pull_scope(repository);
        match self
            .blob_response(Method::HEAD, repository, digest, &scope)
            .await
        {
            // ECR Public refuses every HEAD, and so do URLs that were signed for GET.
            Err(MirrorError::Denied(_) | MirrorError::Invalid(_)) => {
                self.blob_response(Method::GET, repository, digest, &scope)
                    .await
            }
            outcome => outcome,
        }
        .map(|(size_bytes, _)| size_bytes)
    }

    /// The announced size and the unverified bytes.
    pub(crate) async fn download(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<(Option<u64>, ByteStream)> {
        let (size_bytes, response) = self
            .blob_response(Method::GET, repository, digest, &pull_scope(repository))
            .await?;
        let chunks = futures::stream::try_unfold(response, |mut response| async move {
            let chunk = timeout(IDLE_TIMEOUT, response.chunk())
                .await
                .map_err(timed_out)??;
            Ok(chunk.map(|chunk| (chunk, response)))
        });
        Ok((size_bytes, chunks.boxed()))
    }

    async fn pages(
        &self,
        mut url: Url,
        scopes: &str,
        what: &str,
        mut take: impl FnMut(Bytes) -> Result<()>,
    ) -> Result<()> {
        for _ in 0..PAGES_MAX {
            let _turn = self.reads.acquire().await;
            let response =
                http::success(self.send(self.small(Method::GET, url), scopes).await?, what).await?;
            let next = http::next_page(&response)?;
            take(http::read(response, PAGE_MAX_BYTES).await?)?;
            let Some(next) = next else { return Ok(()) };
            url = next;
        }
        Err(MirrorError::Invalid(format!(
            "{what} has more than {PAGES_MAX} pages"
        )))
    }

    async fn names(&self, path: &str, scopes: &str, what: &str) -> Result<Vec<String>> {
        let mut names = Vec::new();
        self.pages(self.url(path), scopes, what, |page| {
            let page: Names = NAMES_PAGE.json(&page).map_err(|error| {
                MirrorError::Invalid(format!("{what} is malformed: {:.200}", error.to_string()))
            })?;
            // Longer ones are no names.
            names.extend(
                page.tags
                    .into_iter()
                    .flatten()
                    .filter(|name| name.len() <= RepositoryName::MAX_BYTES),
            );
            if names.len() > NAMES_MAX {
                return Err(MirrorError::Invalid(format!(
                    "{what} has more than {NAMES_MAX} entries"
                )));
            }
            Ok(())
        })
        .await?;
        Ok(names)
    }

    /// From the referrers API, or else from the fallback tag.
    pub(crate) async fn referrer_descriptors(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Result<Vec<Descriptor>> {
        let (url, mut found) = (
            self.url(&format!("{repository}/referrers/{subject}")),
            Vec::new(),
        );
        let mut take = |index: Bytes| {
            // Not `Invalid`, which stands for a registry without this API.
            REFERRERS_PAGE.check_json(&index).map_err(|error| {
                MirrorError::Denied(format!("the referrers of {subject} are refused: {error}"))
            })?;
            found.extend(
                Manifest::parse(Some(&MediaType::oci_index()), &index)?
                    .manifests()
                    .cloned(),
            );
            if found.len() > REFERRERS_MAX {
                return Err(MirrorError::Denied(format!(
                    "{subject} has more than {REFERRERS_MAX} referrers"
                )));
            }
            Ok(())
        };
        match self
            .pages(url, &pull_scope(repository), "the referrers", &mut take)
            .await
        {
            // Registries without the API also respond with 400, 405 or 406.
            Err(MirrorError::NotFound(_) | MirrorError::Invalid(_)) => {
                let tag = Reference::parse(&fallback_tag(subject))?;
                let index = optional(self.manifest(repository, &tag).await)?;
                index
                    .filter(|index| index.media_type == MediaType::oci_index())
                    .map_or(Ok(()), |index| take(index.body))?;
            }
            outcome => outcome?,
        }
        Ok(found)
    }
}

#[async_trait]
impl Source for Remote {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        let names = self
            .names("_catalog", "registry:catalog:*", "the catalog")
            .await?;
        Ok(names
            .iter()
            .flat_map(|name| RepositoryName::parse(name))
            .collect())
    }

    async fn tags(&self, repository: &RepositoryName) -> Result<Vec<Tag>> {
        let (path, what) = (
            format!("{repository}/tags/list"),
            format!("the tag list of {repository}"),
        );
        let names = self.names(&path, &pull_scope(repository), &what).await?;
        Ok(names.iter().flat_map(|name| Tag::parse(name)).collect())
    }

    async fn resolve(&self, repository: &RepositoryName, reference: &Reference) -> Result<Digest> {
        let response = self
            .manifest_response(Method::HEAD, repository, reference)
            .await?;
        let named =
            http::header(&response, DIGEST_HEADER).and_then(|text| Digest::parse(text).ok());
        match reference.digest().copied().or(named) {
            Some(digest) => Ok(digest),
            None => Ok(self.manifest(repository, reference).await?.digest),
        }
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
        let body = http::read(response, self.manifest_max_bytes).await?;
        Document::check(
            reference.digest(),
            content_type.filter(MediaType::is_manifest).as_ref(),
            body,
        )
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
