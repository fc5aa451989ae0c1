//! Keeps the image sets assigned to an edge's region fully cached on that edge, and reports the edge's progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use metadata::ids::{LogIndex, NodeId};
use metadata::imageset::{self, ImageSets, Keepers, Progress, Reports, Standing};
use metadata::profile::BlobDuty;
use metadata::view::{MetadataView, ViewError};
use metadata::{log, query, resource};
use oci::{Digest, Platforms, Reference, RepositoryName, Tag};
use proto::resource::SetReport;
use proto::resource::set_report::State;
use replication::cache::{Cache, Hold, Rank};
use runtime::Age as _;
use runtime::{Job, JobProgress};

use super::former::{HeldTags, former};
use super::image::FetchError;
use super::{EdgeImage, WarmState};
use crate::{Registry, RegistryError, Result};

type Read<T> = std::result::Result<T, ViewError>;

/// This edge's region, and the name and fingerprint of each set.
type Version = (String, Vec<(String, String)>);

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum interval at which the image sets are checked for new signatures and lost files. For large sets the
/// interval grows, so that the edge spends at most `1 / DUTY` of its time reading the sets.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const DUTY: u32 = 100;
const IMAGES_AT_ONCE: usize = 4;
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// An edge that has not responded for this long counts as unreachable.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// An image set that this edge must keep, resolved to its images and blobs.
struct Wanted {
    name: String,
    fingerprint: String,
    images: Vec<EdgeImage>,
    blobs: BTreeMap<Digest, u64>,
    fits: bool,
    /// The blobs of each tag's previous image, which are kept until the tag's current image is fully cached.
    former: Vec<BTreeMap<Digest, u64>>,
}

fn blobs_of(view: &dyn MetadataView, images: &[EdgeImage]) -> Read<BTreeMap<Digest, u64>> {
    let mut blobs = BTreeMap::new();
    for image in images {
        let manifests = image.closure(view)?.manifests;
        for blob in manifests.into_iter().flat_map(|(.., named)| named.blobs) {
            blobs.extend(query::blob(view, &blob)?.map(|record| (blob, record.size_bytes)));
        }
    }
    Ok(blobs)
}

fn former_blobs(
    view: &dyn MetadataView,
    cache: &Cache,
    (name, tag): (&RepositoryName, &Tag),
    platforms: &Platforms,
) -> Read<Option<BTreeMap<Digest, u64>>> {
    let mut has_all = |blobs: Vec<Digest>| blobs.iter().all(|blob| cache.contains(blob));
    let found = former(view, &mut has_all, (name, tag), platforms)?;
    let image = found.map(|(digest, _)| EdgeImage::new(name.clone(), digest, platforms.clone()));
    image.map(|image| blobs_of(view, &[image])).transpose()
}

/// Returns the combined size of `held` and `blobs`, or `None` if they do not fit in the cache together.
async fn fits(
    cache: &Cache,
    held: &BTreeMap<Digest, u64>,
    held_bytes: u64,
    blobs: &BTreeMap<Digest, u64>,
) -> Option<u64> {
    let added = blobs.iter().filter(|(blob, _)| !held.contains_key(*blob));
    let size_bytes = held_bytes + added.map(|(_, size)| size).sum::<u64>();
    (cache.could_hold(size_bytes) && cache.could_fit_on_disk(size_bytes).await)
        .then_some(size_bytes)
}

/// Returns a value that changes whenever the image sets for this edge may have changed. Returns `None` if this node is
/// not an edge or there are no sets.
fn version(view: &dyn MetadataView, me: NodeId) -> Read<Option<Version>> {
    let Some(own) = query::node(view, me)?.filter(|own| own.profile.blobs == BlobDuty::Cache)
    else {
        return Ok(None);
    };
    let sets = resource::select::<Progress, _>(view, None, usize::MAX, |set| {
        (!set.body.by_owner).then_some((set.name, set.body.fingerprint))
    })?;
    Ok(Some((own.profile.region, sets)).filter(|(_, sets)| !sets.is_empty()))
}

/// Returns the image sets that this edge must keep, oldest first.
fn wanted(
    view: &dyn MetadataView,
    cache: &Cache,
    me: NodeId,
    tags: &mut HeldTags,
) -> Read<Vec<Wanted>> {
    let (Some((region, sets)), mut all) = (
        version(view, me)?,
        BTreeMap::<(LogIndex, String), Wanted>::new(),
    ) else {
        return Ok(Vec::new());
    };
    for (name, fingerprint) in sets {
        let Some(set) = resource::get::<ImageSets>(view, &name)?
            .filter(|set| set.body.regions.contains(&region))
        else {
            continue;
        };
        let platforms = Platforms::parse(&set.body.platforms).unwrap_or_default();
        let (mut images, mut earlier) = (Vec::new(), Vec::new());
        for member in imageset::members(view, &name)? {
            if let (Ok(repository), Ok(tag)) = (
                RepositoryName::parse(&member.body.repository),
                Tag::parse(&member.body.tag),
            ) {
                earlier.extend(former_blobs(view, cache, (&repository, &tag), &platforms)?);
                tags.entry((repository, tag))
                    .or_insert_with(|| platforms.clone());
            }
            if let Some((repository, digest)) = imageset::image_of(&member.body)
                && !matches!(
                    imageset::standing(view, &member.body, &platforms)?,
                    Standing::Missing(_)
                )
            {
                // If the tag has moved, also keep the image that it points to now, so that pulls by tag work during an
                // outage.
                let digests = imageset::moved_to(view, &member.body)?
                    .into_iter()
                    .chain([digest]);
                images.extend(
                    digests.map(|digest| {
                        EdgeImage::new(repository.clone(), digest, platforms.clone())
                    }),
                );
            }
        }
        all.insert(
            (set.created, name.clone()),
            Wanted {
                name,
                fingerprint,
                blobs: blobs_of(view, &images)?,
                images,
                fits: true,
                former: earlier,
            },
        );
    }
    Ok(all.into_values().collect())
}

pub(super) fn start(registry: &Arc<Registry>) {
    let (owner, replication) = (Arc::downgrade(registry), registry.replication.clone());
    let timers = registry.shutdown.clone();
    registry
        .shutdown
        .background("keep image sets cached", async move {
            let cache = replication.cache();
            let (mut pause, mut hold, mut job) = (Some(cache.pause().await), None, None);
            // Read the sets first, as a disconnected edge cannot open its cache. The job below reports errors.
            if let Some(edge) = owner.upgrade().filter(|edge| edge.sets_version().is_some()) {
                drop(edge.read_sets().await);
            }
            while owner.strong_count() > 0 && !cache.is_open().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let mut holding = Job::new(
                &timers,
                "hold-imagesets",
                "read the image sets",
                Duration::ZERO,
            )
            .steady();
            while let Some(edge) = owner.upgrade() {
                let (seen, started) = (edge.sets_version(), runtime::now());
                let held = holding.run(edge.hold_sets(cache, &mut hold)).await;
                drop(pause.take());
                let work = async {
                    let interval = CHECK_INTERVAL.max(started.age() * DUTY);
                    match held {
                        Some(Ok(sets)) if sets.is_empty() => job = None,
                        Some(Ok(sets)) => {
                            let job = job.get_or_insert_with(|| {
                                Job::new(
                                    &edge.shutdown,
                                    "imagesets",
                                    "fetch an image set",
                                    Duration::ZERO,
                                )
                            });
                            let progress = job.progress();
                            while let Some(Err(_)) =
                                job.run(edge.bring_sets(&sets, &progress)).await
                            {
                            }
                        }
                        Some(Err(_)) | None => {}
                    }
                    drop(edge);
                    tokio::time::sleep(interval).await;
                };
                let changed = async {
                    let mut checked = None;
                    let mut is_same = |edge: Arc<Registry>| {
                        let activity = log::read(&*edge.log, log::activity).ok();
                        let is_idle = activity.is_some() && checked == activity;
                        checked = activity;
                        is_idle || edge.sets_version() == seen
                    };
                    while owner.upgrade().is_some_and(&mut is_same) {
                        timers.jobs().pause(POLL_INTERVAL).await;
                    }
                };
                // Cancelling `work` does not cancel the blob transfers that it has started.
                tokio::select! {
                    () = work => {}
                    () = changed => {}
                }
            }
        });
}

impl Registry {
    /// Returns the name of an image set that contains this tag or manifest, if there is one.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn keeper(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<String>> {
        let keeper = self.look(|view| match reference {
            Reference::Tag(tag) => Keepers::of(view, repository)?.tag(tag),
            Reference::Digest(digest) => Keepers::of(view, repository)?.manifest(*digest),
        });
        Ok(keeper?.value)
    }

    /// Returns false if `node` has not responded to recent pings. If this node does not ping `node`, returns true; use
    /// [`metadata::edges::silent`] to check such nodes.
    pub fn has_contact(&self, node: NodeId) -> bool {
        // If this node has only just begun to ping `node`, no ping response has arrived yet. In that case, measure the
        // silence from the first ping.
        let offered = self.replication.downloads(node).map(|(_, silence)| silence);
        let silence = offered.or_else(|| Some(self.peers.contact(node)?.silence()));
        node == self.log.node_id()
            || !self.peers.is_pinged(node)
            || silence.is_none_or(|silence| silence < SILENCE_MAX)
    }

    fn sets_version(&self) -> Option<Version> {
        self.look(|view| version(view, self.log.node_id()))
            .ok()?
            .value
    }

    /// Reads the image sets that this edge must keep, and records their tags for [`Registry::former_image`].
    async fn read_sets(self: &Arc<Self>) -> Result<Vec<Wanted>> {
        let registry = self.clone();
        let read = runtime::blocking(move || {
            let (cache, mut tags) = (registry.replication.cache(), HeldTags::new());
            let sets =
                registry.look(|view| wanted(view, cache, registry.log.node_id(), &mut tags))?;
            *registry.warming.held_tags.write() = tags;
            Ok(sets.value)
        });
        read.await
            .map_err(|error| RegistryError::Internal(error.to_string()))?
    }

    /// Protects the blobs of the image sets from eviction, oldest set first. If a set does not fit in the remaining
    /// space, the blobs that are already cached stay protected, but the set's other blobs are not fetched.
    async fn hold_sets<'r>(
        self: &Arc<Self>,
        cache: &'r Cache,
        hold: &mut Option<Hold<'r>>,
    ) -> Result<Vec<Wanted>> {
        let mut sets = self.read_sets().await?;
        if self.sets_version().is_none() {
            *hold = None;
            return Ok(Vec::new());
        }
        let mut held = BTreeMap::new();
        for set in &mut sets {
            set.fits = fits(cache, &held, held.values().sum(), &set.blobs)
                .await
                .is_some();
            held.extend(
                set.blobs
                    .iter()
                    .filter(|(blob, _)| set.fits || cache.contains(blob)),
            );
        }
        // Add the tags' previous images last, so that they only use space that the current images do not need.
        let mut held_bytes = held.values().sum();
        for blobs in sets.iter().flat_map(|set| &set.former) {
            if let Some(size_bytes) = fits(cache, &held, held_bytes, blobs).await {
                held_bytes = size_bytes;
                held.extend(blobs);
            }
        }
        *hold = cache.hold(held.into_keys().collect());
        Ok(sets)
    }

    /// Fetches each image set and reports its state. If one set fails, the others are still fetched.
    async fn bring_sets(
        self: &Arc<Self>,
        sets: &[Wanted],
        job: &JobProgress,
    ) -> std::result::Result<(), FetchError> {
        let fetched = || {
            let bytes = self.fetched_bytes();
            bytes.near + bytes.far
        };
        let (mut outcome, before) = (Ok(()), fetched());
        for set in sets {
            let (state, detail) = if set.fits {
                self.bring_set(set).await.unwrap_or_else(|error| {
                    let detail = error.to_string();
                    outcome = Err(error);
                    (State::Fetching, detail)
                })
            } else {
                (State::TooLarge, "with the older sets, it is larger than storage.cache_max_bytes or the free disk".to_owned())
            };
            let reported = self.report_set(set, state, detail).await;
            outcome = outcome.and(reported.map_err(FetchError::from));
        }
        // Reset the retry backoff whenever some bytes arrived, so that an unreliable link does not cause ever longer
        // delays.
        if fetched() > before {
            job.advanced();
        }
        outcome
    }

    async fn bring_set(
        self: &Arc<Self>,
        set: &Wanted,
    ) -> std::result::Result<(State, String), FetchError> {
        let bring = async |image: EdgeImage| {
            let mut state = self.survey(&image).await?.progress.state;
            if state == WarmState::Fetching {
                // Report the state `Fetching` before the fetch begins, because the previous report may still say that
                // the set is ready.
                drop(self.report_set(set, State::Fetching, String::new()).await);
                self.fetch_image(&image, Rank::Used).await?;
                state = self.survey(&image).await?.progress.state;
            }
            Ok(match state {
                WarmState::Ready => (State::Ready, String::new()),
                WarmState::Fetching => (State::Fetching, String::new()),
                WarmState::TooLarge => {
                    (State::TooLarge, format!("the disk has no room for {image}"))
                }
                WarmState::Excluded => (
                    State::Incomplete,
                    format!("a placement rule keeps {image} out of this region"),
                ),
                WarmState::Incomplete => (
                    State::Incomplete,
                    format!("the cluster lacks a part of {image}"),
                ),
            })
        };
        let (mut outcomes, mut worst) = (
            stream::iter(set.images.clone())
                .map(|image| Box::pin(bring(image)))
                .buffered(IMAGES_AT_ONCE),
            Ok((State::Ready, String::new())),
        );
        while let Some(outcome) = outcomes.next().await {
            if matches!(worst, Ok((State::Ready, _))) || outcome.is_err() {
                worst = outcome;
            }
        }
        worst
    }

    async fn report_set(&self, set: &Wanted, state: State, detail: String) -> Result<()> {
        let name = imageset::member_name(&set.name, &self.log.node_id().to_string());
        let report = SetReport {
            fingerprint: set.fingerprint.clone(),
            state: state.into(),
            size_bytes: set.blobs.values().sum(),
            detail,
        };
        // Skip the report if there is no quorum. The next periodic check sends it.
        if self.log.has_quorum()
            && self
                .look(|view| resource::get::<Reports>(view, &name))?
                .value
                .is_none_or(|stored| stored.body != report)
        {
            let put = resource::put::<Reports>(&name, report, None)
                .map_err(|error| RegistryError::Internal(error.0))?;
            self.log
                .propose(put, "", runtime::now() + REPORT_TIMEOUT)
                .await
                .map_err(RegistryError::Unavailable)?;
        }
        Ok(())
    }
}
