//! Fetches the images of a set from their upstreams, with their signatures.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::imageset;
use metadata::query;
use oci::{Digest, ImageName, Platforms, Reference, RepositoryName};
use proto::resource::SetMember;
use runtime::Backoff;

use super::{Set, Worker, placed, stored};
use crate::cache::{Location, Target};
use crate::copy::{Copier, Pair};
use crate::remote::Remote;
use crate::turns::Turns;
use crate::{Destination as _, MirrorError, Result, Source as _};

const IMAGES_AT_ONCE: usize = 8;
const ERROR_MAX_CHARS: usize = 400;

/// When the failed images are tried again.
pub(super) struct Retry {
    backoff: Backoff,
    due: Instant,
}

impl Default for Retry {
    fn default() -> Retry {
        Retry {
            backoff: Backoff::new(Duration::from_secs(5), Duration::from_secs(900)),
            due: Instant::now(),
        }
    }
}

/// One pass over a set's images.
struct Pass<'a> {
    worker: &'a Worker,
    set: &'a Set,
    platforms: Platforms,
    blobs: Turns<Digest>,
    /// Upstreams that are down or limit us, so that ten thousand images do not each wait for them.
    outages: std::sync::Mutex<HashMap<String, MirrorError>>,
}

impl Worker {
    pub(super) async fn fetch(&self, retry: &mut Retry) -> Result<()> {
        let (Some(set), Some(progress)) = self.current()? else {
            return Ok(());
        };
        let is_new = progress.body.finished_revision != set.revision.0;
        if progress.body.kept_revision != set.revision.0
            || !(is_new || (progress.body.failed > 0 && Instant::now() >= retry.due))
        {
            return Ok(());
        } else if is_new {
            retry.backoff.reset();
        }
        let name = self.name.clone();
        let mut members = self
            .local
            .scan(move |view| imageset::members(view, &name))
            .await?;
        // What somebody has deleted returns only when the set is applied again.
        members
            .retain(|member| !member.body.is_imported && (is_new || !member.body.error.is_empty()));
        let pass = &Pass {
            worker: self,
            set: &set,
            platforms: Platforms::parse(&set.body.platforms).unwrap_or_default(),
            blobs: Turns::default(),
            outages: std::sync::Mutex::default(),
        };
        let images = stream::iter(members).map(|member| Box::pin(pass.settle(member.name)));
        images
            .buffer_unordered(IMAGES_AT_ONCE)
            .try_collect::<()>()
            .await?;
        self.recount(&set, |progress| progress.finished_revision = set.revision.0)
            .await?;
        retry.due = Instant::now() + retry.backoff.next_delay();
        Ok(())
    }
}

impl Pass<'_> {
    /// Unless the image has left the set meanwhile.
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

    /// Fails only if the outcome cannot be recorded.
    async fn settle(&self, image: String) -> Result<()> {
        let (worker, set) = (self.worker, &self.set.body);
        // A newer list has its own pass.
        if worker
            .current()?
            .0
            .is_none_or(|current| current.revision != self.set.revision && current.body != *set)
        {
            return Ok(());
        }
        let name =
            ImageName::parse(&image).map_err(|error| MirrorError::Invalid(error.to_string()))?;
        let place = |view: &dyn metadata::view::MetadataView,
                     image: &str,
                     before: Option<&SetMember>| match before {
            Some(member) if !member.error.is_empty() => {
                placed(&worker.cache, view, set, image, before).map(Some)
            }
            _ => Ok(before.cloned()),
        };
        worker.change(std::slice::from_ref(&image), place).await?;
        let (Location::Upstream(target), _) = worker
            .local
            .look(|view| Ok(worker.cache.locate(view, &name)))??
        else {
            return Ok(());
        };
        if !set.team.is_empty() && !oci::glob_matches(&set.team, target.local.as_str()) {
            return Ok(());
        }
        let outcome = self.bring(&image, &target, &name.reference).await;
        let cached = worker
            .local
            .look(|view| stored(view, &target.local, &name.reference))?;
        let cached = cached.filter(|digest| self.require_whole(&target.local, *digest).is_ok());
        self.update(&image, |member| match &outcome {
            Ok(digest) => {
                (member.digest, member.fetching, member.error) =
                    (digest.to_string(), String::new(), String::new())
            }
            Err(error) => {
                member.error = format!("{:.ERROR_MAX_CHARS$}", error.to_string());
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
        let outages = || {
            self.outages
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner)
        };
        if let Some(error) = outages().get(&upstream.name) {
            return Err(error.clone());
        }
        let remote = Remote::clone(&*cache.remote(upstream)?).waiting_for_rate_limits();
        let mut stalls = remote.stall.subscribe();
        let show_stalls = async {
            while stalls.changed().await.is_ok() {
                let stall = stalls.borrow_and_update().clone();
                stall
                    .into_iter()
                    .for_each(|error| cache.warn(upstream, &MirrorError::Unavailable(error)));
            }
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = self.copy(image, target, &remote, reference) => outcome,
            never = show_stalls => never,
        };
        match &outcome {
            Err(error @ MirrorError::RateLimited(_)) => {
                drop(outages().insert(upstream.name.clone(), error.clone()))
            }
            Err(error @ MirrorError::Unavailable(_)) if remote.is_down().await => {
                drop(outages().insert(upstream.name.clone(), error.clone()))
            }
            _ => {}
        }
        outcome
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
        let here = local.look(|view| stored(view, &target.local, reference))?;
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
        let mut copier = Copier::new(remote, &local);
        (copier.platforms, copier.turns, copier.cache) = (
            self.platforms.clone(),
            self.blobs.clone(),
            Some((&**cache, target)),
        );
        copier.sibling = Some(Box::new(|_, blob| self.sibling(target, blob)));
        let pair = Pair {
            from: target.remote.clone(),
            to: target.local.clone(),
            attached: HashMap::new(),
            overwrites: true,
        };
        copier.untagged(&pair, digest).await?;
        // Until its index is stored, a platform is not kept from eviction.
        if self.require_whole(&target.local, digest).is_err() {
            copier.untagged(&pair, digest).await?;
            self.require_whole(&target.local, digest)?;
        }
        if let Some(tag) = reference.tag().filter(|_| here != Some(digest)) {
            let document = local
                .manifest(&target.local, &Reference::Digest(digest))
                .await?;
            local
                .put_manifest(&target.local, &document, Some(tag))
                .await?;
            cache.forget_tag(target, reference);
        }
        Ok(digest)
    }

    fn require_whole(&self, name: &RepositoryName, digest: Digest) -> Result<()> {
        let lacking = self
            .worker
            .local
            .look(|view| imageset::lacking(view, name, digest, &self.platforms))?;
        lacking.first().map_or(Ok(()), |lacking| {
            Err(MirrorError::NotFound(format!(
                "the listed manifest {lacking}"
            )))
        })
    }

    /// Only of the same upstream: another could claim the digest of a private blob.
    fn sibling(&self, target: &Target, blob: &Digest) -> Result<Option<RepositoryName>> {
        let prefix = format!("{}/", target.upstream.name);
        self.worker.local.look(|view| {
            query::linked_by(view, blob, |name| {
                *name != target.local && name.as_str().starts_with(&prefix)
            })
        })
    }
}
