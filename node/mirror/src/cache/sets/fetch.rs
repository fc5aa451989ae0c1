//! Fetches the images of a set from their upstreams, with their signatures.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::difference::resolve;
use metadata::imageset::{self, Members};
use metadata::{query, resource};
use oci::{Digest, ImageName, Platforms, Reference, RepositoryName};
use proto::resource::SetMember;
use runtime::{Backoff, Turns};

use super::withdraw::withdraw;
use super::{Set, Worker, placed};
use crate::cache::{Location, Target};
use crate::copy::{Copier, Pair};
use crate::remote::Remote;
use registry::content::{ContentError, Destination as _, Result, Source as _};

const IMAGES_AT_ONCE: usize = 8;
/// The maximum number of attempts to copy one image in one pass when the network connection keeps breaking.
const ATTEMPTS: usize = 3;
const ERROR_MAX_CHARS: usize = 400;
const STALL_INTERVAL: Duration = Duration::from_secs(1);

/// The schedule for retrying images that could not be fetched.
pub(super) struct Retry {
    backoff: Backoff,
    pub(super) due: Instant,
    /// The fingerprint that the set had when a pass last confirmed that every updated tag has all required platforms.
    completed: String,
}

impl Default for Retry {
    fn default() -> Retry {
        Retry {
            backoff: Backoff::new(Duration::from_secs(5), Duration::from_secs(900)),
            due: runtime::now(),
            completed: String::new(),
        }
    }
}

/// One pass over a set's images.
struct Pass<'a> {
    worker: &'a Worker,
    set: &'a Set,
    platforms: Platforms,
    blobs: Turns<Digest>,
    /// The upstreams found to be down or rate limiting during this pass. Their remaining images fail immediately
    /// instead of each waiting for a timeout.
    outages: parking_lot::Mutex<HashMap<String, ContentError>>,
}

impl Worker {
    pub(super) async fn fetch(&self, retry: &mut Retry) -> Result<()> {
        let (Some(set), Some(progress)) = self.current()? else {
            return Ok(());
        };
        let is_new = progress.body.finished_revision != set.revision.0;
        let is_due = runtime::now() >= retry.due;
        let has_moved = progress.body.fingerprint != retry.completed;
        if progress.body.kept_revision != set.revision.0
            || !(is_new || (is_due && (progress.body.failed > 0 || has_moved)))
        {
            return Ok(());
        } else if is_new || !(retry.completed.is_empty() || progress.body.failed > 0) {
            retry.backoff.reset();
        }
        let name = self.name.clone();
        let mut members = self
            .local
            .scan(move |view| imageset::members(view, &name))
            .await?;
        // Unless the set has changed, retry only failed images. An image that a user deleted is fetched again only when
        // the set is reapplied.
        members
            .retain(|member| !member.body.is_imported && (is_new || !member.body.error.is_empty()));
        // Fetch missing images first. Each change to the set restarts the pass, so images at the end of the list might
        // otherwise never be fetched.
        members.sort_by_key(|member| !member.body.digest.is_empty());
        let pass = &Pass {
            worker: self,
            set: &set,
            platforms: Platforms::parse(&set.body.platforms).unwrap_or_default(),
            blobs: Turns::default(),
            outages: parking_lot::Mutex::default(),
        };
        let images = stream::iter(members).map(|member| Box::pin(pass.settle(member.name)));
        images
            .buffer_unordered(IMAGES_AT_ONCE)
            .try_collect::<()>()
            .await?;
        self.recount(&set, |progress| progress.finished_revision = set.revision.0)
            .await?;
        if self
            .current()?
            .1
            .is_some_and(|now| now.body.failed < progress.body.failed)
        {
            retry.backoff.reset();
        }
        let completed = tokio::select! {
            completed = pass.complete_moved() => completed?,
            replaced = pass.replaced() => replaced.map(|()| false)?,
        };
        retry.completed = if completed {
            progress.body.fingerprint
        } else {
            String::new()
        };
        retry.due = runtime::now() + retry.backoff.next_delay();
        Ok(())
    }
}

impl Pass<'_> {
    async fn replaced(&self) -> Result<()> {
        while self
            .worker
            .current()?
            .0
            .is_some_and(|set| set.revision == self.set.revision)
        {
            tokio::time::sleep(STALL_INTERVAL).await;
        }
        Ok(())
    }

    /// Completes the images of tags that a client's pull has updated. A pull caches only one platform, so this function
    /// fetches the other platforms that the set requires. Returns true if all of these images are now complete.
    async fn complete_moved(&self) -> Result<bool> {
        let (cache, name, mut is_complete) = (&self.worker.cache, self.set.name.clone(), true);
        let moved = self.worker.local.scan(move |view| {
            let mut moved = Vec::new();
            for member in imageset::members(view, &name)? {
                let to = imageset::moved_to(view, &member.body)?;
                moved.extend(
                    imageset::image_of(&member.body)
                        .map(|(repository, _)| repository)
                        .zip(to),
                );
            }
            Ok(moved)
        });
        for (repository, digest) in moved.await? {
            if let Some(target) = cache.cached_target(&repository)?
                && self.require_whole(&repository, digest).is_err()
            {
                let copy = async {
                    self.copy_digest(&target, &*cache.remote(&target.upstream)?, digest)
                        .await
                };
                if let Err(error) = copy.await {
                    tracing::warn!(%repository, %digest, %error, "failed to fetch the platforms of a moved tag");
                    is_complete = false;
                }
            }
        }
        Ok(is_complete)
    }

    /// Applies `update` to the image's member record. Does nothing if the image has been removed from the set.
    async fn update(&self, image: &String, update: impl Fn(&mut SetMember)) -> Result<()> {
        let changed = |before: Option<&SetMember>| {
            before.cloned().map(|mut member| {
                update(&mut member);
                member
            })
        };
        self.worker
            .change(std::slice::from_ref(image), |_, _, before| {
                Ok(changed(before))
            })
            .await
    }

    /// Fetches one image and records the result in its member record. A failed fetch is recorded rather than returned
    /// as an error.
    async fn settle(&self, image: String) -> Result<()> {
        let (worker, set) = (self.worker, &self.set.body);
        // Stop if the set has changed, because a new pass will handle the new version.
        if worker
            .current()?
            .0
            .is_none_or(|current| current.revision != self.set.revision && current.body != *set)
        {
            return Ok(());
        }
        let name =
            ImageName::parse(&image).map_err(|error| ContentError::Invalid(error.to_string()))?;
        let place = |view: &dyn metadata::view::MetadataView,
                     image: &str,
                     before: Option<&SetMember>| match before {
            Some(member) if !member.error.is_empty() => {
                placed(&worker.cache, view, set, image, before).map(Some)
            }
            _ => Ok(before.cloned()),
        };
        worker.change(std::slice::from_ref(&image), place).await?;
        let key = imageset::member_name(&self.set.name, &image);
        let located = worker.local.look(|view| {
            let member = resource::get::<Members>(view, &key)?.map(|stored| stored.body);
            Ok(worker.cache.locate_line(view, &name, member.as_ref()))
        });
        let (Location::Upstream(target), _) = located?? else {
            return Ok(());
        };
        if !set.team.is_empty() && !oci::glob_matches(&set.team, target.local.as_str()) {
            return Ok(());
        }
        let outcome = self.bring(&image, &target, &name.reference).await;
        let cached = worker
            .local
            .look(|view| resolve(view, &target.local, &name.reference))?;
        let cached = cached.filter(|digest| self.require_whole(&target.local, *digest).is_ok());
        self.update(&image, |member| match &outcome {
            Ok(digest) => {
                (member.digest, member.fetching, member.error) =
                    (digest.to_string(), String::new(), String::new())
            }
            Err(error) => {
                member.error = format!("{:.ERROR_MAX_CHARS$}", error.to_string());
                // Treat "denied" like "not found", because Docker Hub responds that way for unknown repositories.
                member.is_skipped =
                    matches!(error, ContentError::NotFound(_) | ContentError::Denied(_))
                        && set.optional_images.binary_search(&image).is_ok();
                if let Some(digest) = cached.filter(|_| member.digest.is_empty()) {
                    member.digest = digest.to_string();
                }
            }
        })
        .await
    }

    async fn bring(
        &self,
        image: &String,
        target: &Target,
        reference: &Reference,
    ) -> Result<Digest> {
        let (cache, upstream) = (&self.worker.cache, &target.upstream);
        let outages = || self.outages.lock();
        if let Some(error) = outages().get(&upstream.name) {
            return Err(error.clone());
        }
        let remote = Remote::clone(&*cache.remote(upstream)?).in_background();
        // Retry the whole copy after a brief network failure, because manifest downloads are not resumed. Content that
        // is already stored is not fetched again.
        let copy = async {
            for _ in 1..ATTEMPTS {
                match self.copy(image, target, &remote, reference).await {
                    Err(ContentError::Unavailable(_)) if remote.is_flapping() => {}
                    outcome => return outcome,
                }
            }
            self.copy(image, target, &remote, reference).await
        };
        let outcome = tokio::select! {
            outcome = Box::pin(copy) => outcome,
            outcome = self.watch_stalls(image, target, &remote) => outcome,
        };
        match &outcome {
            Err(error @ ContentError::RateLimited(_)) => {
                drop(outages().insert(upstream.name.clone(), error.clone()))
            }
            Err(error @ ContentError::Unavailable(_)) if remote.is_down().await => {
                drop(outages().insert(upstream.name.clone(), error.clone()))
            }
            _ => {}
        }
        outcome
    }

    /// Copies the error of a stalled download into the image's status. Aborts the stalled download if the set or the
    /// upstream's settings change, so that it does not block the next pass.
    async fn watch_stalls(
        &self,
        image: &String,
        target: &Target,
        remote: &Remote,
    ) -> Result<Digest> {
        let mut shown = None;
        loop {
            tokio::time::sleep(STALL_INTERVAL).await;
            if self
                .worker
                .current()?
                .0
                .is_none_or(|set| set.body.images.binary_search(image).is_err())
            {
                return Err(ContentError::Invalid("it has left the set".to_owned()));
            }
            let stall = remote.stall.borrow().clone();
            if stall != shown {
                let error = format!("{:.ERROR_MAX_CHARS$}", stall.as_deref().unwrap_or_default());
                self.update(image, |member| member.error.clone_from(&error))
                    .await?;
                shown.clone_from(&stall);
            }
            let Some(error) = stall.map(ContentError::Unavailable) else {
                continue;
            };
            self.worker.cache.warn(&target.upstream, &error);
            let upstream = self
                .worker
                .cache
                .target(target.local.as_str())?
                .map(|target| target.upstream.revision);
            if upstream != Some(target.upstream.revision)
                || self
                    .worker
                    .current()?
                    .0
                    .is_none_or(|set| set.revision != self.set.revision)
            {
                return Err(error);
            }
        }
    }

    async fn copy(
        &self,
        image: &String,
        target: &Target,
        remote: &Remote,
        reference: &Reference,
    ) -> Result<Digest> {
        let (cache, local) = (
            &self.worker.cache,
            self.worker.cache.writer(&target.upstream.name),
        );
        let here = local.look(|view| resolve(view, &target.local, reference))?;
        let digest = match here {
            Some(digest)
                if reference.digest().is_some() || cache.is_immutable(target, reference)? =>
            {
                digest
            }
            _ => cache.observe(
                &target.upstream,
                remote.resolve(&target.remote, reference).await,
            )?,
        };
        let text = digest.to_string();
        self.update(image, |member| {
            if member.digest != text {
                member.fetching.clone_from(&text)
            }
        })
        .await?;
        let _copying = cache.copying.enter(target.local.clone());
        let was_here = local
            .look(|view| query::manifest(view, &target.local, &digest))?
            .is_some();
        self.copy_digest(target, remote, digest).await?;
        if was_here {
            withdraw(
                &self.worker.local,
                remote,
                target,
                (digest, &self.platforms),
            )
            .await?;
        }
        if let Some(tag) = reference.tag().filter(|_| here != Some(digest)) {
            let document = local
                .manifest(&target.local, &Reference::Digest(digest))
                .await?;
            local
                .put_manifest(&target.local, &document, Some(tag))
                .await?;
        }
        Ok(digest)
    }

    async fn copy_digest(&self, target: &Target, remote: &Remote, digest: Digest) -> Result<()> {
        let cache = &self.worker.cache;
        let local = cache.writer(&target.upstream.name);
        let mut copier = Copier::new(remote, &local);
        (copier.platforms, copier.turns, copier.cache) = (
            self.platforms.clone(),
            self.blobs.clone(),
            Some((&**cache, target)),
        );
        copier.sibling = Some(Box::new(|_, blob| self.sibling(target, blob)));
        let pair = Pair::new(target.remote.clone(), target.local.clone(), true);
        copier.untagged(&pair, digest).await?;
        self.require_whole(&target.local, digest)
    }

    fn require_whole(&self, name: &RepositoryName, digest: Digest) -> Result<()> {
        let lacking = self
            .worker
            .local
            .look(|view| imageset::lacking(view, name, digest, &self.platforms))?;
        lacking.first().map_or(Ok(()), |lacking| {
            Err(ContentError::NotFound(format!(
                "the listed manifest {lacking}"
            )))
        })
    }

    /// Returns another repository from which `blob` can be mounted. Only caches of the same upstream qualify, because a
    /// malicious upstream could otherwise expose a private blob by naming its digest.
    fn sibling(&self, target: &Target, blob: &Digest) -> Result<Option<RepositoryName>> {
        let prefix = format!("{}/", target.upstream.name);
        self.worker.local.look(|view| {
            query::linked_by(view, blob, |name| {
                *name != target.local && name.as_str().starts_with(&prefix)
            })
        })
    }
}
