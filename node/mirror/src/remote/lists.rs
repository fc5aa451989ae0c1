//! Reads the paginated lists of a remote registry: its catalog, tags and referrers.

use bytes::Bytes;
use input::Limits;
use oci::{Descriptor, Digest, Manifest, MediaType, Reference, RepositoryName, Tag};
use reqwest::{Method, Url};
use serde::Deserialize;

use super::{Remote, http, pull_scope};
use registry::content::Source as _;
use registry::content::optional;
use registry::content::{ContentError, Result};

const PAGE_MAX_BYTES: usize = 16 << 20;
const PAGES_MAX: usize = 10_000;
const NAMES_MAX: usize = 1_000_000;
const REFERRERS_MAX: usize = 1000;
/// The JSON limits for one page of tags or repositories. Many objects are allowed, because Google Artifact Registry
/// adds one per manifest to its tag lists.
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

/// A page of tags or of the catalog.
#[derive(Deserialize)]
struct Names {
    /// The tags or repository names. `null` is accepted as an empty list, but a missing key is a parse error.
    #[serde(alias = "repositories", deserialize_with = "Option::deserialize")]
    tags: Option<Vec<String>>,
}

impl Remote {
    async fn pages(
        &self,
        mut url: Url,
        scopes: &str,
        what: &str,
        is_optional: bool,
        mut take: impl FnMut(Bytes) -> Result<()>,
    ) -> Result<()> {
        let mut seen = std::collections::HashSet::new();
        for number in 0..PAGES_MAX {
            if !seen.insert(Digest::of(oci::Algorithm::Sha256, url.as_str().as_bytes())) {
                return Err(ContentError::Invalid(format!(
                    "the pages of {what} form a loop"
                )));
            }
            let _turn = self.reads.acquire().await;
            let request = self.small(Method::GET, url.clone());
            let response = self.send(request, scopes).await?;
            // A registry need not implement an optional list, so accept any 404 for such a list without checking for an
            // outage.
            let response = if is_optional {
                http::success(response, what).await
            } else {
                self.answer(response, what).await
            };
            let response = response.map_err(|error| match error {
                // A 404 on a later page must not be taken to mean that the whole list does not exist.
                ContentError::NotFound(what) if number > 0 => {
                    ContentError::Invalid(format!("a further page of {what} does not exist"))
                }
                error => error,
            })?;
            let next = http::next_page(&response)?;
            take(http::read(response, PAGE_MAX_BYTES).await?)?;
            let Some(next) = next else { return Ok(()) };
            // Add the `ns` parameter again, because Argosy 0.5.0 omits it from its links to the next page. Without the
            // parameter, the next page would list the content of a different registry.
            url = if next.path() == url.path() {
                self.with_namespace(next)
            } else {
                next
            };
        }
        Err(ContentError::Invalid(format!(
            "{what} has more than {PAGES_MAX} pages"
        )))
    }

    /// Returns all tags, or `None` if the registry is down. Once a page has arrived, any failure is an error.
    pub(crate) async fn tags_unless_down(
        &self,
        repository: &RepositoryName,
    ) -> Result<Option<Vec<Tag>>> {
        let (path, mut names) = (format!("{repository}/tags/list"), Vec::new());
        let what = format!("the tag list of {repository}");
        match self
            .list_into(&mut names, &path, &pull_scope(repository), &what)
            .await
        {
            Err(error) if error.is_retryable() && names.is_empty() => Ok(None),
            outcome => {
                outcome.map(|()| Some(names.iter().flat_map(|name| Tag::parse(name)).collect()))
            }
        }
    }

    pub(super) async fn list(&self, path: &str, scopes: &str, what: &str) -> Result<Vec<String>> {
        let mut names = Vec::new();
        self.list_into(&mut names, path, scopes, what).await?;
        Ok(names)
    }

    async fn list_into(
        &self,
        names: &mut Vec<String>,
        path: &str,
        scopes: &str,
        what: &str,
    ) -> Result<()> {
        let listed = self.pages(self.url(path), scopes, what, false, |page| {
            let page: Names = NAMES_PAGE.json(&page).map_err(|error| {
                ContentError::Invalid(format!("{what} is malformed: {:.200}", error.to_string()))
            })?;
            // Truncate overlong names to bound memory use, but keep one extra character so that they still fail
            // validation.
            names.extend(
                page.tags
                    .into_iter()
                    .flatten()
                    .map(|name| format!("{name:.0$}", RepositoryName::MAX_BYTES + 1)),
            );
            if names.len() > NAMES_MAX {
                return Err(ContentError::Invalid(format!(
                    "{what} has more than {NAMES_MAX} entries"
                )));
            }
            Ok(())
        });
        match listed.await {
            Err(error @ ContentError::Invalid(_)) => Err(self.unless_outage(error).await),
            outcome => outcome,
        }
    }

    /// Lists referrers through the referrers API, or else through the fallback tag. Returns `Denied` if the API refuses
    /// the request and there is no fallback tag, because referrers may still exist.
    pub(crate) async fn referrer_descriptors(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Result<Vec<Descriptor>> {
        let (url, mut listed) = (
            self.url(&format!("{repository}/referrers/{subject}")),
            Referrers::default(),
        );
        let asked = self
            .pages(
                url,
                &pull_scope(repository),
                "the referrers",
                true,
                |page| listed.add(&page),
            )
            .await;
        let refusal = match asked {
            // Registries without the referrers API respond with 404, 400, 405 or 406. Old versions of Harbor respond
            // with 401.
            Err(ContentError::NotFound(_) | ContentError::Invalid(_)) if !listed.has_api => None,
            Err(error @ ContentError::Denied(_)) if !listed.has_api => Some(error),
            outcome => return outcome.map(|()| listed.found),
        };
        let tagged = optional(
            self.manifest(repository, &Reference::Tag(Tag::fallback(subject)))
                .await,
        )?;
        // Ignore the fallback tag if it points to the subject itself: some images are tagged with their own digest.
        match tagged
            .filter(|index| index.media_type == MediaType::oci_index() && index.digest != *subject)
        {
            Some(index) => listed.add(&index.body).map(|()| listed.found),
            None => refusal.map_or(Ok(Vec::new()), Err),
        }
    }
}

#[derive(Default)]
struct Referrers {
    found: Vec<Descriptor>,
    /// True once a valid or oversized page has been received. The registry then supports the referrers API, so later
    /// errors must not trigger the fallback.
    has_api: bool,
}

impl Referrers {
    fn add(&mut self, index: &[u8]) -> Result<()> {
        let checked = REFERRERS_PAGE.check_json(index);
        self.has_api |= checked.is_err();
        checked.map_err(|error| {
            ContentError::Invalid(format!("the list of referrers is refused: {error}"))
        })?;
        self.found.extend(
            Manifest::parse(Some(&MediaType::oci_index()), index)?
                .manifests()
                .cloned(),
        );
        self.has_api = true;
        if self.found.len() > REFERRERS_MAX {
            return Err(ContentError::Invalid(format!(
                "a manifest has more than {REFERRERS_MAX} referrers"
            )));
        }
        Ok(())
    }
}
