//! The leader's background jobs for image sets. One job protects a set's stored images from deletion and another
//! downloads missing images, so protection never waits for a download.

mod fetch;
mod withdraw;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::command::{ChangeResources, Command};
use metadata::difference::resolve;
use metadata::ids::LogIndex;
use metadata::imageset::{
    self, ImageSets, MEMBERS_PER_ENTRY, Progress, Reports, SetVersions, Standing,
};
use metadata::log;
use metadata::resource::{self, ABSENT, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Algorithm, Hasher, ImageName, Platforms, glob_matches};
use parking_lot::Mutex;
use proto::resource::{ImageSet, SetMember, SetProgress};
use runtime::Age as _;
use runtime::Job;
use tokio::sync::watch;

use super::{Cache, Location, Reach};
use registry::content::{ContentError, Local, Result};

/// The minimum pause between runs of an image set's jobs. After the pause, the jobs sleep until the state changes or a
/// retry is due.
const INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between recounts of a set's images, which detect deleted images. For a large set, the interval
/// grows to `DUTY` times the duration of a count.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
const DUTY: u32 = 200;

/// A cached value that is recomputed only when the revision of the stored resources changes.
#[derive(Default)]
struct Derived<T>(Mutex<Option<(LogIndex, T)>>);

impl<T: Clone> Derived<T> {
    fn get(
        &self,
        view: &dyn MetadataView,
        derive: impl FnOnce() -> std::result::Result<T, ViewError>,
    ) -> std::result::Result<T, ViewError> {
        let (revision, mut known) = (resource::revision(view)?, self.0.lock());
        let value = match known.take() {
            Some((at, value)) if at == revision => value,
            _ => derive()?,
        };
        Ok(known.insert((revision, value)).1.clone())
    }
}

pub(super) fn start(cache: &Arc<Cache>) {
    let (log, sets, owner) = (
        cache.local.log.clone(),
        Derived::<Vec<String>>::default(),
        cache.clone(),
    );
    let (announcer, activity) = watch::channel(0);
    let wanted = move || {
        let names = |view: &dyn MetadataView| {
            let now = log::activity(view)?;
            announcer.send_if_modified(|seen| std::mem::replace(seen, now) != now);
            let mut names = sets.get(view, || {
                resource::select::<SetVersions, _>(view, None, usize::MAX, |set| Some(set.name))
            })?;
            // Include sets that were deleted but whose records still need to be cleaned up. An import writes members
            // before this job has written a progress record.
            names.extend(imageset::sets_with_members(view)?);
            names.extend(resource::select::<Progress, _>(
                view,
                None,
                usize::MAX,
                |progress| Some(progress.name),
            )?);
            Ok(BTreeSet::from_iter(names))
        };
        let names = log.is_leader().then(|| log::read(&*log, names)).transpose();
        names.map(|names| {
            names
                .into_iter()
                .flatten()
                .map(|name| (name.clone(), name))
                .collect()
        })
    };
    let run = move |name: String| {
        let local = owner.local.acting_as(format!("imageset:{name}"));
        Worker {
            cache: owner.clone(),
            local,
            name,
            set: Derived::default(),
            counting: tokio::sync::Mutex::default(),
        }
        .work(activity.clone())
    };
    runtime::try_supervise(&cache.work, "watch-imagesets", wanted, run);
}

type Set = Arc<Stored<ImageSet>>;

struct Worker {
    cache: Arc<Cache>,
    local: Local,
    name: String,
    set: Derived<Option<Set>>,
    counting: tokio::sync::Mutex<()>,
}

/// Builds the member record for one image of a set from the local state, without contacting an upstream. If the image
/// cannot be resolved, the record keeps its previous digest.
fn placed(
    cache: &Cache,
    view: &dyn MetadataView,
    set: &ImageSet,
    image: &str,
    before: Option<&SetMember>,
) -> Result<SetMember> {
    let is_optional = set
        .optional_images
        .binary_search_by(|one| one.as_str().cmp(image))
        .is_ok();
    let image =
        ImageName::parse(image).map_err(|error| ContentError::Invalid(error.to_string()))?;
    let ((location, original), by_owner) = (
        cache.locate_line(view, &image, before)?,
        !set.team.is_empty(),
    );
    if by_owner
        && !location
            .repository()
            .is_some_and(|name| glob_matches(&set.team, name.as_str()))
    {
        return Ok(SetMember {
            is_outside: true,
            ..SetMember::default()
        });
    }
    let repository = location.repository().map(ToString::to_string);
    let before = before.filter(|before| {
        repository
            .as_ref()
            .is_none_or(|name| *name == before.repository)
    });
    let mut member = SetMember {
        by_owner,
        original,
        is_outside: false,
        is_skipped: is_optional && !matches!(location, Location::Upstream(_)),
        ..before.cloned().unwrap_or_default()
    };
    if let Some(repository) = repository {
        let tag = image.reference.tag().map(ToString::to_string);
        (member.repository, member.tag) = (repository, tag.unwrap_or_default());
    }
    match location {
        Location::Unknown(host) if image.host.is_none() => {
            member.error = format!("there is no such repository here, and no upstream for {host}")
        }
        Location::Unknown(host) => member.error = format!("there is no upstream for {host}"),
        Location::Local(name) => match resolve(view, &name, &image.reference)? {
            Some(digest) => {
                (member.digest, member.fetching, member.error) =
                    (digest.to_string(), String::new(), String::new())
            }
            None => member.error = format!("{name} has no {}", image.reference),
        },
        Location::Upstream(target) if member.digest.is_empty() && member.fetching.is_empty() => {
            member.fetching = resolve(view, &target.local, &image.reference)?
                .map(|digest| digest.to_string())
                .unwrap_or_default();
        }
        Location::Upstream(_) => {}
    }
    Ok(member)
}

impl Cache {
    /// Adds to `change` the member updates that the leader would make after the set `name` is created, changed or
    /// deleted in `view`. This lets a dry run show their effects.
    pub fn settle_set(
        &self,
        view: &dyn MetadataView,
        name: &str,
        change: &mut ChangeResources,
    ) -> Result<()> {
        let set = resource::get::<ImageSets>(view, name)?.map(|stored| stored.body);
        let named = BTreeSet::from_iter(set.iter().flat_map(|set| &set.images).map(String::as_str));
        let members = imageset::members(view, name)?;
        let earlier = BTreeSet::from_iter(members.iter().map(|member| member.name.as_str()));
        for image in named.union(&earlier) {
            let update = |before: Option<&SetMember>| {
                let set = set.as_ref().filter(|_| named.contains(image));
                let member = set.map(|set| placed(self, view, set, image, before));
                member.transpose().map_err(|error| ViewError(error.into()))
            };
            imageset::change_member(view, (name, image), update, change)?;
        }
        Ok(())
    }
}

/// Counts the set's failed images and computes a fingerprint of its content. The other fields of the result have
/// default values.
fn count(cache: &Cache, view: &dyn MetadataView, set: &Stored<ImageSet>) -> Result<SetProgress> {
    let (platforms, mut progress) = (
        Platforms::parse(&set.body.platforms).unwrap_or_default(),
        SetProgress::default(),
    );
    let (mut hasher, blocks) = (
        Hasher::new(Algorithm::Sha256),
        crate::block::Blocked::load(view)?,
    );
    hasher.update(format!("{:?}{:?}", set.body.platforms, set.body.regions).as_bytes());
    for member in imageset::members(view, &set.name)?
        .into_iter()
        .filter(|member| !member.body.is_dropped)
    {
        let standing = blocks.standing(view, &member.body, &platforms)?;
        if !matches!(standing, Standing::Missing(_)) {
            let moved = imageset::moved_to(view, &member.body)?
                .map(|digest| digest.to_string())
                .unwrap_or_default();
            hasher.update(
                format!("{}{}{moved}", member.body.repository, member.body.digest).as_bytes(),
            );
        }
        let has_failed = match standing {
            Standing::Missing(_) | Standing::Stale(_) => !imageset::is_skipped(&member.body),
            Standing::Ready => matches!(
                cache.reach(view, &member.name, &member.body)?,
                Reach::Shadowed(_)
            ),
            Standing::Fetching | Standing::Outside => false,
        };
        if has_failed {
            progress.failed += 1;
            if progress.failed == 1 {
                progress.first_failed = member.name;
            }
        }
    }
    Ok(SetProgress {
        fingerprint: hasher.finish().hex().to_string(),
        ..progress
    })
}

/// Waits until `activity` signals a state change or the time `due` arrives.
async fn changed_or_due(activity: &mut watch::Receiver<u64>, due: Option<Instant>) {
    match due {
        Some(due) => drop(tokio::time::timeout_at(due.into(), activity.changed()).await),
        None => drop(activity.changed().await),
    }
}

impl Worker {
    async fn work(self, activity: watch::Receiver<u64>) {
        let job = |name: String, action| {
            Job::new(&self.cache.work, name, action, INTERVAL)
                .on_leader(log::leading(&self.local.log))
        };
        let keeping = async {
            let (mut job, mut count_at) = (
                job(
                    format!("imageset:{}", self.name),
                    "protect the images of an image set from deletion",
                ),
                runtime::now(),
            );
            let mut activity = activity.clone();
            loop {
                let before = count_at;
                activity.mark_unchanged();
                if let Some(Ok(())) = job.run(self.keep(&mut count_at)).await {
                    let is_count_owed = count_at == before;
                    changed_or_due(&mut activity, is_count_owed.then_some(count_at)).await;
                }
            }
        };
        let fetching = async {
            let (mut job, mut retry) = (
                job(
                    format!("imageset-fetch:{}", self.name),
                    "fetch the images of an image set",
                ),
                fetch::Retry::default(),
            );
            let mut activity = activity.clone();
            loop {
                let started = runtime::now();
                activity.mark_unchanged();
                if let Some(Ok(())) = job.run(self.fetch(&mut retry)).await {
                    let due = Some(retry.due).filter(|due| *due > started);
                    changed_or_due(&mut activity, due).await;
                }
            }
        };
        tokio::join!(Box::pin(keeping), Box::pin(fetching));
    }

    fn current(&self) -> Result<(Option<Set>, Option<Stored<SetProgress>>)> {
        self.local.look(|view| {
            let set = self.set.get(view, || {
                Ok(resource::get::<ImageSets>(view, &self.name)?.map(Arc::new))
            })?;
            Ok((set, resource::get::<Progress>(view, &self.name)?))
        })
    }

    async fn keep(&self, count_at: &mut Instant) -> Result<()> {
        let (Some(set), progress) = self.current()? else {
            return self.clear().await;
        };
        if progress.is_none() {
            self.update_progress(|_| ()).await?;
        }
        let is_new = progress.is_none_or(|progress| progress.body.kept_revision != set.revision.0);
        if is_new && set.body.signer.is_empty() {
            let mut images = BTreeSet::from_iter(set.body.images.iter().cloned());
            images.extend(self.images().await?);
            // Add new members before removing old ones, so that an image that was only renamed is never unprotected.
            let (named, others): (Vec<_>, Vec<_>) = images
                .into_iter()
                .partition(|image| set.body.images.binary_search(image).is_ok());
            self.change(&named, |view, image, before| {
                placed(&self.cache, view, &set.body, image, before).map(Some)
            })
            .await?;
            self.change(&others, |_, _, _| Ok(None)).await?;
        } else if !is_new && runtime::now() < *count_at {
            return Ok(());
        }
        let spent = self
            .recount(&set, |progress| {
                (progress.kept_revision, progress.by_owner) =
                    (set.revision.0, !set.body.team.is_empty())
            })
            .await?;
        *count_at = runtime::now() + COUNT_INTERVAL.max(spent * DUTY);
        Ok(())
    }

    async fn images(&self) -> Result<Vec<String>> {
        let name = self.name.clone();
        self.local
            .scan(move |view| {
                Ok(imageset::members(view, &name)?
                    .into_iter()
                    .map(|member| member.name)
                    .collect())
            })
            .await
    }

    /// Deletes the members, reports and progress record of an image set that was removed.
    async fn clear(&self) -> Result<()> {
        self.change(&self.images().await?, |view, _, before| {
            // Keep the member if an import has recreated the set in the meantime.
            let is_back = resource::get::<SetVersions>(view, &self.name)?.is_some();
            Ok(before.cloned().filter(|_| is_back))
        })
        .await?;
        let deletes = self.local.look(|view| {
            let reports = resource::list::<Reports>(
                view,
                &imageset::member_name(&self.name, ""),
                None,
                usize::MAX,
            )?
            .into_iter();
            let progress = resource::get::<Progress>(view, &self.name)?.map(|stored| {
                resource::delete_command::<Progress>(&self.name, Some(stored.revision))
            });
            Ok(Vec::from_iter(
                reports
                    .map(|report| resource::delete_command::<Reports>(&report.name, None))
                    .chain(progress),
            ))
        })?;
        if !deletes.is_empty() {
            // A rejected proposal is ignored, because the job's next run tries again.
            drop(
                self.local
                    .propose(Command::ChangeResources(ChangeResources {
                        puts: Vec::new(),
                        deletes,
                    }))
                    .await?,
            );
        }
        Ok(())
    }

    async fn change(
        &self,
        images: &[String],
        update: impl Fn(&dyn MetadataView, &str, Option<&SetMember>) -> Result<Option<SetMember>>,
    ) -> Result<()> {
        change_members(&self.local, &self.name, images, update).await
    }

    /// Recounts the set's images and saves the result. Returns how long the count took.
    async fn recount(&self, set: &Set, update: impl Fn(&mut SetProgress)) -> Result<Duration> {
        // Run one count at a time, so that a slow count cannot overwrite the result of a newer one.
        let _turn = self.counting.lock().await;
        let (counted, started) = (set.clone(), runtime::now());
        let cache = self.cache.clone();
        let counted = self
            .local
            .scan(move |view| Ok(count(&cache, view, &counted)))
            .await??;
        let spent = started.age();
        self.update_progress(|progress| {
            (progress.failed, progress.first_failed, progress.fingerprint) = (
                counted.failed,
                counted.first_failed.clone(),
                counted.fingerprint.clone(),
            );
            update(progress);
        })
        .await?;
        Ok(spent)
    }

    async fn update_progress(&self, update: impl Fn(&mut SetProgress)) -> Result<()> {
        loop {
            let before = self.current()?.1;
            let mut after = before.clone().map(|stored| stored.body).unwrap_or_default();
            update(&mut after);
            let expected = Some(before.as_ref().map_or(ABSENT, |stored| stored.revision));
            if before.is_some_and(|stored| stored.body == after)
                || self
                    .local
                    .propose(resource::put::<Progress>(&self.name, after, expected)?)
                    .await?
                    .is_ok()
            {
                return Ok(());
            }
        }
    }
}

/// Updates or deletes members of an image set, in Raft entries of limited size. If a member is modified
/// concurrently, its batch is retried and `update` is called again.
pub async fn change_members(
    local: &Local,
    set: &str,
    images: &[String],
    update: impl Fn(&dyn MetadataView, &str, Option<&SetMember>) -> Result<Option<SetMember>>,
) -> Result<()> {
    for images in images.chunks(MEMBERS_PER_ENTRY) {
        loop {
            let mut change = ChangeResources::default();
            local.look(|view| {
                images.iter().try_for_each(|image| {
                    let update = |before: Option<&SetMember>| {
                        update(view, image, before).map_err(|error| ViewError(error.into()))
                    };
                    imageset::change_member(view, (set, image), update, &mut change)
                })
            })?;
            tokio::task::yield_now().await;
            if change == ChangeResources::default()
                || local
                    .propose(Command::ChangeResources(change))
                    .await?
                    .is_ok()
            {
                break;
            }
            local.barrier().await?;
        }
    }
    Ok(())
}
