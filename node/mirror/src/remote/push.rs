//! Pushing to another registry.

use async_trait::async_trait;
use oci::{Descriptor, Digest, Manifest, MediaType, Reference, RepositoryName, Tag, media_type};
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Method, Response, StatusCode};
use serde_json::json;

use super::{Remote, http, pull_scope};
use registry::content::optional;
use registry::content::{ByteStream, Destination, Document, Source as _};
use registry::content::{ContentError, Result};

pub(super) fn push_scope(repository: &RepositoryName) -> String {
    format!("repository:{repository}:pull,push")
}

/// Like [`http::success`], for a write. A 404 then means that the destination refuses the write, for example because the
/// repository has to be created first. It must not be mistaken for content that the source lacks.
async fn accepted(response: Response, what: &str) -> Result<Response> {
    http::success(response, what)
        .await
        .map_err(|error| match error {
            ContentError::NotFound(_) => ContentError::Invalid(error.to_string()),
            error => error,
        })
}

impl Remote {
    pub(super) async fn start_upload(
        &self,
        repository: &RepositoryName,
        query: &[(&str, &str)],
        scopes: &str,
    ) -> Result<Response> {
        let mut url = self.url(&format!("{repository}/blobs/uploads/"));
        for (name, value) in query {
            url.query_pairs_mut().append_pair(name, value);
        }
        let response = self
            .send(
                self.small(Method::POST, url).header(CONTENT_LENGTH, 0),
                scopes,
            )
            .await?;
        accepted(response, &format!("an upload to {repository}")).await
    }

    async fn put(
        &self,
        repository: &RepositoryName,
        reference: &str,
        document: &Document,
        unix_ms: u64,
    ) -> Result<Response> {
        let request = self.small(
            Method::PUT,
            self.url(&format!("{repository}/manifests/{reference}")),
        );
        let request = request
            .header(registry::content::TAG_TIME_HEADER, unix_ms)
            .header(CONTENT_TYPE, document.media_type.as_str())
            .body(document.body.clone());
        accepted(
            self.send(request, &push_scope(repository)).await?,
            &format!("a push of {repository}:{reference}"),
        )
        .await
    }

    async fn publish(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
        unix_ms: u64,
    ) -> Result<()> {
        let reference = tag.map_or_else(|| document.digest.to_string(), Tag::to_string);
        let has_referrers_api = self
            .put(repository, &reference, document, unix_ms)
            .await?
            .headers()
            .contains_key("oci-subject");
        let manifest = document.parse()?;
        match manifest.subject().filter(|_| !has_referrers_api) {
            Some(subject) => {
                self.add_to_fallback_tag(repository, &subject.digest, document, &manifest)
                    .await
            }
            None => Ok(()),
        }
    }

    /// Adds a referrer to the index under its subject's fallback tag, as the OCI specification requires for registries
    /// without the referrers API.
    async fn add_to_fallback_tag(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
        document: &Document,
        manifest: &Manifest,
    ) -> Result<()> {
        let tag = Tag::fallback(subject);
        let index = optional(
            self.manifest(repository, &Reference::Tag(tag.clone()))
                .await,
        )?;
        if index.as_ref().is_some_and(|index| {
            index.digest == *subject || index.media_type != MediaType::oci_index()
        }) {
            return Err(ContentError::Invalid(format!(
                "the destination has no referrers API, and its tag {tag} names an image instead of a list of referrers"
            )));
        }
        let index = index.map(|index| index.parse()).transpose()?;
        let mut listed: Vec<Descriptor> = index
            .iter()
            .flat_map(Manifest::manifests)
            .cloned()
            .collect();
        if listed
            .iter()
            .any(|referrer| referrer.digest == document.digest)
        {
            return Ok(());
        }
        listed.push(Descriptor {
            artifact_type: manifest
                .artifact_type()
                .or(manifest.config().map(|config| &config.media_type))
                .cloned(),
            annotations: manifest.annotations().clone(),
            ..Descriptor::new(
                document.media_type.clone(),
                document.digest,
                document.body.len() as u64,
            )
        });
        let body =
            json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": listed });
        let index = Document::check(None, Some(&MediaType::oci_index()), body.to_string().into())?;
        self.put(repository, tag.as_str(), &index, 0)
            .await
            .map(drop)
    }
}

#[async_trait]
impl Destination for Remote {
    fn is_metered(&self) -> bool {
        true
    }

    async fn current(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<Digest>> {
        match self.resolve(repository, reference).await {
            // Some registries deny reads of a repository that does not exist yet. If access is really denied, the push
            // will fail later.
            Err(ContentError::Denied(_)) => Ok(None),
            outcome => optional(outcome),
        }
    }

    async fn has_intact_manifest(
        &self,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<bool> {
        let (remote, reference) = (self.clone().for_repair(), Reference::Digest(digest));
        Ok(remote.current(repository, &reference).await?.is_some())
    }

    async fn claim_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        sibling: Option<&RepositoryName>,
    ) -> Result<bool> {
        let scope = push_scope(repository);
        match self.probe_blob(repository, digest, &scope).await {
            // Treat "denied" as a missing blob, because some registries deny reads of a repository that does not exist
            // yet.
            Err(ContentError::NotFound(_) | ContentError::Denied(_)) => {}
            outcome => return outcome.map(|_| true),
        }
        let Some(sibling) = sibling else {
            return Ok(false);
        };
        let (digest, scopes) = (
            digest.to_string(),
            format!("{scope} {}", pull_scope(sibling)),
        );
        let mount = self
            .start_upload(
                repository,
                &[("mount", &digest), ("from", sibling.as_str())],
                &scopes,
            )
            .await;
        // If the mount fails, the caller uploads the blob. Any upload session that the registry opened instead of
        // mounting is left to expire.
        Ok(mount.is_ok_and(|response| response.status() == StatusCode::CREATED))
    }

    async fn put_blob(
        &self,
        repository: &RepositoryName,
        blob: &Descriptor,
        bytes: ByteStream,
    ) -> Result<()> {
        self.upload(repository, blob, bytes).await
    }

    fn has_upload(&self, repository: &RepositoryName, digest: &Digest) -> bool {
        self.uploads.peek(&(repository.clone(), *digest)).is_some()
    }

    async fn uploaded_bytes(&self, repository: &RepositoryName, digest: &Digest) -> Result<u64> {
        self.resume_upload(repository, digest).await
    }

    async fn put_manifest(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: Option<&Tag>,
    ) -> Result<()> {
        self.publish(repository, document, tag, 0).await
    }

    async fn put_tag(
        &self,
        repository: &RepositoryName,
        document: &Document,
        tag: &Tag,
        unix_ms: u64,
    ) -> Result<()> {
        self.publish(repository, document, Some(tag), unix_ms).await
    }
}
