//! Exposes a cached repository as a `Source`, for code that needs to read an image's signatures.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use oci::closure::{Links, Step, Walk};
use oci::{Digest, Reference, RepositoryName, Tag};
use registry::Caller;
use runtime::DryRun;

use super::manifests::Reason;
use super::names::{Wanted, places};
use super::{Blob, Cache, Target};
use registry::content::{ByteStream, Document, Source};
use registry::content::{ContentError, Result, optional};

const TIMEOUT: Duration = Duration::from_secs(15);
const MANIFESTS_MAX: usize = 5000;

/// A `Source` that reads one upstream repository through the cache, so that the content stays available if the upstream
/// goes down. Its methods ignore their repository argument.
///
/// Reads fill the cache even during a dry run, because the dry run needs the signatures and real pulls may be waiting
/// for the same fetch.
pub struct View<'a> {
    cache: &'a Arc<Cache>,
    target: &'a Target,
}

fn check_size(name: &RepositoryName, walk: &Walk) -> Result<()> {
    if walk.size() > MANIFESTS_MAX {
        return Err(ContentError::Invalid(format!(
            "{name} has more than {MANIFESTS_MAX} manifests in one image"
        )));
    }
    Ok(())
}

impl Cache {
    /// Caches the upstream's current version of an image, with `platforms`, signatures and referrers, and returns its
    /// digest. Returns `None` if `name` is not a cache repository, or if the image was imported into it.
    pub async fn fetch_image(
        self: &Arc<Self>,
        name: &RepositoryName,
        reference: &Reference,
        platforms: &oci::Platforms,
    ) -> Result<Option<Digest>> {
        let table = self.table()?;
        let wanted = Wanted::Manifest(reference);
        let place = self
            .local
            .look(|view| places(view, &table, (name, None), wanted))?
            .pop();
        let place = place.filter(|place| !place.is_implied);
        let Some(target) = &place.and_then(|place| place.upstream) else {
            return Ok(None);
        };
        let view = self.view(target);
        let root = self.resolve_now(target, reference).await?;
        let mut walk = Walk::new([root]);
        while let Some(step) = walk.step() {
            check_size(name, &walk)?;
            let Step::Read(digest) = step else { continue };
            let by_digest = Reference::Digest(digest);
            let Some(document) = optional(view.manifest(name, &by_digest).await)? else {
                continue;
            };
            self.store_if_new(
                target,
                if digest == root {
                    reference
                } else {
                    &by_digest
                },
                &document,
            )
            .await?;
            let children = platforms.children(&document.parse()?);
            walk.follow(
                digest,
                Links {
                    children,
                    ..Links::default()
                },
            );
        }
        self.fetch_attachments(name, &Reference::Digest(root))
            .await?;
        Ok(Some(root))
    }

    /// Points a cached tag to the image that a pull of it would get now. Does nothing for other tags and for digests.
    pub async fn refresh_tag(
        self: &Arc<Self>,
        name: &RepositoryName,
        reference: &Reference,
    ) -> Result<()> {
        let target = self
            .cached_target(name)?
            .filter(|_| reference.tag().is_some());
        let Some(target) = &target else {
            return Ok(());
        };
        let document = self.view(target).manifest(name, reference).await?;
        self.store_if_new(target, reference, &document).await?;
        if self.local.resolve(&target.local, reference).await? != document.digest {
            return Err(ContentError::unavailable(format!(
                "the cached tag {name}:{reference} changed while it was being refreshed; try again"
            )));
        }
        Ok(())
    }

    async fn store_if_new(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
        document: &Document,
    ) -> Result<()> {
        if optional(self.local.resolve(&target.local, reference).await)? == Some(document.digest) {
            return Ok(());
        }
        DryRun::exempt(self.store(target, reference, document, Reason::Pulled)).await
    }

    /// Caches the signatures and referrers of a cached image, which an ordinary pull does not fetch.
    pub async fn fetch_attachments(
        self: &Arc<Self>,
        name: &RepositoryName,
        reference: &Reference,
    ) -> Result<()> {
        let Some(target) = &self.cached_target(name)? else {
            return Ok(());
        };
        let (view, mut walk) = (
            self.view(target),
            Walk::new(optional(self.local.resolve(name, reference).await)?),
        );
        let store = async |reference: Reference| {
            let document = optional(view.manifest(name, &reference).await)?;
            if let Some(document) = &document {
                self.store_if_new(target, &reference, document).await?;
            }
            Ok::<_, ContentError>(document.is_some())
        };
        while let Some(step) = walk.step() {
            check_size(name, &walk)?;
            let Step::Read(digest) = step else { continue };
            let Some(document) =
                optional(self.local.manifest(name, &Reference::Digest(digest)).await)?
            else {
                continue;
            };
            let mut links = Links {
                children: document
                    .parse()?
                    .manifests()
                    .map(|child| child.digest)
                    .collect(),
                ..Links::default()
            };
            for referrer in unless_refused(view.referrers(name, &digest).await)?.unwrap_or_default()
            {
                links.referrers.extend(
                    store(Reference::Digest(referrer))
                        .await?
                        .then_some(referrer),
                );
            }
            for found in view.attached_tags(name, &digest).await {
                if let Some((tag, attached)) = unless_refused(found)? {
                    links
                        .referrers
                        .extend(store(Reference::Tag(tag)).await?.then_some(attached));
                }
            }
            walk.follow(digest, links);
        }
        Ok(())
    }

    /// Returns a `Source` that reads the repository `target` through the cache.
    pub fn view<'a>(self: &'a Arc<Self>, target: &'a Target) -> View<'a> {
        View {
            cache: self,
            target,
        }
    }
}

/// Turns a "denied" error into `None`, because some registries respond that way for content that does not exist.
fn unless_refused<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(ContentError::Denied(_)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

#[async_trait]
impl Source for View<'_> {
    async fn repositories(&self) -> Result<Vec<RepositoryName>> {
        Ok(vec![self.target.local.clone()])
    }

    async fn tags(&self, _: &RepositoryName) -> Result<Vec<Tag>> {
        match self.cache.tags(self.target).await? {
            Some(tags) => Ok(tags.to_vec()),
            None => self.cache.local.tags(&self.target.local).await,
        }
    }

    async fn resolve(&self, name: &RepositoryName, reference: &Reference) -> Result<Digest> {
        Ok(self.manifest(name, reference).await?.digest)
    }

    async fn manifest(&self, _: &RepositoryName, reference: &Reference) -> Result<Document> {
        let caller = Caller::until(runtime::now() + TIMEOUT);
        let fetch = self.cache.manifest(&caller, self.target, reference);
        let (info, body) = DryRun::exempt(fetch).await?.value;
        Ok(Document {
            digest: info.digest,
            media_type: info.media_type,
            body,
        })
    }

    async fn referrers(&self, _: &RepositoryName, subject: &Digest) -> Result<Vec<Digest>> {
        match self.cache.referrers(self.target, subject).await? {
            Some(found) => Ok(found.iter().map(|referrer| referrer.digest).collect()),
            None => {
                self.cache
                    .local
                    .referrers(&self.target.local, subject)
                    .await
            }
        }
    }

    async fn blob(&self, _: &RepositoryName, digest: &Digest) -> Result<ByteStream> {
        match DryRun::exempt(self.cache.blob(self.target, digest, false)).await? {
            Blob::Arriving(_, bytes) => Ok(bytes),
            Blob::Stored(_) => self.cache.local.blob(&self.target.local, digest).await,
        }
    }
}
