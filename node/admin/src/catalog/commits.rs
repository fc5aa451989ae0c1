//! Finds images by their source commit. The commit is usually a label in a config blob, so the leader reads each config
//! once and stores an index. A search also reads the few manifests that the leader has not reached yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use access::Role;
use futures::{StreamExt as _, stream};
use input::counted;
use metadata::command::ChangeResources;
use metadata::feature_level::{self, FIGURES_LEVEL};
use metadata::figures::{Day, day_of};
use metadata::placement::PlacementRules;
use metadata::policy::{image_name, parse_image_name};
use metadata::query::{self, Attachments, browse};
use metadata::resource::{self, ABSENT, SINGLETON};
use metadata::view::MetadataView;
use metadata::{event, log};
use oci::{Descriptor, Digest, RepositoryName};
use proto::resource::{CommitProgress, ImageCommit};
use runtime::Job;
use serde_json::Value;

use super::Catalog;
use super::image::CONFIG_MAX_BYTES;
use super::summary::{IMAGE_CONFIGS, Loaded, Manifests};
use crate::history::BATCH;
use crate::{Principal, Result};

const REVISION: &str = "org.opencontainers.image.revision";
const SHORTEST: usize = 7;
/// Stands in for the commit of an image whose config could not be read. Those images are tried again daily.
const UNREAD: &str = "?";
const INDEXED_AT_ONCE: usize = 500;
/// The maximum number of unindexed manifests that a search reads directly, and the timeout for reading them.
const UNINDEXED_MAX: usize = 100;
const UNINDEXED_TIMEOUT: Duration = Duration::from_secs(3);
const READS_AT_ONCE: usize = 8;
const PLATFORMS_MAX: usize = 64;
const MATCHES_MAX: usize = 10_000;

metadata::plain_kind! {
    Commits(ImageCommit) = "commit",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = FIGURES_LEVEL;
}
metadata::plain_kind! {
    Position(CommitProgress) = "commit-progress",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = FIGURES_LEVEL;
}

type Image = (RepositoryName, Digest);

/// The manifests that were built from a commit, with sentences that say which images could not be searched.
#[derive(Default)]
pub(super) struct Built {
    pub(super) manifests: BTreeMap<RepositoryName, BTreeSet<Digest>>,
    pub(super) notes: Vec<String>,
}

/// Returns the text in lower case, if it is a Git commit or at least its first seven digits.
fn commit_of(text: &str) -> Option<String> {
    let text = text.trim();
    ((SHORTEST..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then(|| text.to_ascii_lowercase())
}

fn parse_name(name: &str) -> Option<(&str, Image)> {
    let (commit, image) = name.split_once(' ')?;
    Some((commit, parse_image_name(image)?))
}

/// Returns true if the repository's blobs must stay in some regions. Every node has the index, so nothing from those
/// blobs may enter it.
fn is_confined(rules: &PlacementRules, name: &RepositoryName) -> bool {
    rules
        .terms(rules.rule_of(name))
        .is_some_and(|terms| !terms.regions.is_empty())
}

/// Where a manifest names its commit.
enum Source {
    Annotation(String),
    Config(Box<Descriptor>),
}

fn sources(
    view: &dyn MetadataView,
    images: impl IntoIterator<Item = Image>,
) -> Result<Vec<(Image, Source)>> {
    let (rules, mut found) = (PlacementRules::load(view)?, Vec::new());
    for (name, digest) in images {
        let Loaded::Parsed(manifest, _) = Manifests::new(view, &name).load(&digest)? else {
            continue;
        };
        let annotation = manifest
            .annotations()
            .get(REVISION)
            .and_then(|text| commit_of(text));
        let config = manifest.config().filter(|config| {
            IMAGE_CONFIGS.contains(&config.media_type.as_str()) && !is_confined(&rules, &name)
        });
        let source = annotation
            .map(Source::Annotation)
            .or(config.cloned().map(Box::new).map(Source::Config));
        found.extend(source.map(|source| ((name, digest), source)));
    }
    Ok(found)
}

/// Continues the scan of all repositories from `position`, and adds manifests to `images` until it has `limit` of them.
/// Returns the position at which to resume, or `None` if the scan is complete.
fn continue_pass(
    view: &dyn MetadataView,
    position: &str,
    limit: usize,
    images: &mut BTreeSet<Image>,
) -> Result<Option<String>> {
    let (start, mut after) = parse_image_name(position).unzip();
    let following =
        |name: Option<&str>| query::repositories(view, name, 1).map(|mut names| names.pop());
    let mut next = if start.is_some() {
        start
    } else {
        following(None)?
    };
    while let Some(name) = next {
        let page = browse::manifests(
            view,
            &name,
            after.take().as_ref(),
            limit.saturating_sub(images.len()).max(1),
        )?;
        images.extend(page.iter().map(|digest| (name.clone(), *digest)));
        if let Some(last) = page.last().filter(|_| images.len() >= limit) {
            return Ok(Some(image_name(&name, last)));
        }
        next = following(Some(name.as_str()))?;
    }
    Ok(None)
}

/// The next manifests that are not indexed.
struct Batch {
    images: BTreeSet<Image>,
    /// The progress once these manifests are indexed.
    progress: CommitProgress,
    has_more: bool,
}

impl Batch {
    fn read(
        view: &dyn MetadataView,
        stored: Option<CommitProgress>,
        limit: usize,
    ) -> Result<Batch> {
        let (chain, rules_revision) = (event::chain(view)?, PlacementRules::load(view)?.revision.0);
        let is_usable = |old: &CommitProgress| {
            (chain.removed..=chain.last).contains(&old.cursor)
                && old.rules_revision == rules_revision
        };
        let mut progress = stored.filter(is_usable).unwrap_or(CommitProgress {
            cursor: chain.last,
            pass: Some(String::new()),
            rules_revision,
        });
        let (added, mut images) = (
            event::after(view, progress.cursor, limit, event::adds_image)?,
            BTreeSet::new(),
        );
        for event in &added.events {
            if let Some((name, digest)) =
                event::repository(event).zip(Digest::parse(&event.digest).ok())
            {
                let closure =
                    query::closure(view, &name, [digest], Attachments::None, PLATFORMS_MAX)?;
                images.extend(
                    closure
                        .manifests
                        .into_iter()
                        .map(|(digest, ..)| (name.clone(), digest)),
                );
            }
        }
        // A large import does not record an event for each image, so it restarts the scan of all repositories.
        if let Some(position) = added.omits_tags.then(String::new).or(progress.pass.take()) {
            progress.pass = continue_pass(view, &position, limit, &mut images)?;
        }
        let has_more =
            progress.pass.is_some() || (progress.cursor + 1..chain.last).contains(&added.cursor);
        progress.cursor = added.cursor;
        Ok(Batch {
            images,
            progress,
            has_more,
        })
    }
}

/// Returns the indexed images whose commit begins with `start`, with that commit.
fn indexed(view: &dyn MetadataView, start: &str) -> Result<Vec<(String, Image)>> {
    let all = resource::list::<Commits>(view, start, None, MATCHES_MAX)?;
    let parsed = all.iter().filter_map(|one| parse_name(&one.name));
    Ok(parsed
        .map(|(commit, image)| (commit.to_owned(), image))
        .collect())
}

impl Catalog {
    /// Returns a manifest's source commit, and true if the commit came from a label. The commit is [`UNREAD`] if the
    /// config could not be read.
    async fn commit(&self, (image, source): (Image, Source)) -> (Image, Option<(String, bool)>) {
        let config = match source {
            Source::Annotation(commit) => return (image, Some((commit, false))),
            Source::Config(config) if config.size_bytes > CONFIG_MAX_BYTES => None,
            Source::Config(config) => self.small_blob(&image.0, &config).await,
        };
        let commit = config.map_or(Some(UNREAD.to_owned()), |bytes| {
            let json: Value = input::Limits::SMALL.json(&bytes).ok()?;
            commit_of(json["config"]["Labels"][REVISION].as_str()?)
        });
        (image, commit.map(|commit| (commit, true)))
    }

    /// Returns the images that were built from the commit `text`, in the repositories that the principal may pull. The
    /// result is empty if `text` is not a commit.
    pub(super) async fn built_from(&self, principal: &Principal, text: &str) -> Result<Built> {
        let Some(wanted) = commit_of(text) else {
            return Ok(Built::default());
        };
        let (caller, start, patterns) = (
            principal.clone(),
            wanted[..SHORTEST].to_owned(),
            principal.require_catalog()?,
        );
        let (mut known, unindexed, mut built) = self
            .read(principal, move |view| {
                let stored = resource::get::<Position>(view, SINGLETON)?.map(|stored| stored.body);
                let (batch, mut built) = (Batch::read(view, stored, UNINDEXED_MAX)?, Built::default());
                let mut known = [indexed(view, &start)?, indexed(view, UNREAD)?].concat();
                let is_visible = |(name, _): &Image| caller.require(name, Role::Pull).is_ok();
                known.retain(|(_, image)| is_visible(image) && query::manifest(view, &image.0, &image.1).is_ok_and(|one| one.is_some()));
                built.notes.extend(batch.has_more.then(|| {
                    "some images were not searched by commit, because the cluster has not finished indexing them".to_owned()
                }));
                let is_partial = PlacementRules::load(view)?.rules.iter().any(|rule| {
                    let is_visible = |all: &Vec<_>| all.iter().any(|one: &metadata::pattern::RepositoryPattern| one.overlaps(rule.repositories.as_str()));
                    !rule.terms.regions.is_empty() && patterns.as_ref().is_none_or(is_visible)
                });
                built.notes.extend(is_partial.then(|| {
                    "in repositories that are confined to regions, a commit is found in annotations, but not in labels".to_owned()
                }));
                Ok((known, sources(view, batch.images.into_iter().filter(is_visible))?, built))
            })
            .await?;
        let count = unindexed.len();
        let reads = stream::iter(unindexed)
            .map(|one| self.commit(one))
            .buffer_unordered(READS_AT_ONCE);
        let read: Vec<_> = reads
            .take_until(tokio::time::sleep(UNINDEXED_TIMEOUT))
            .collect()
            .await;
        let mut unread = count - read.len();
        known.extend(
            read.into_iter()
                .filter_map(|(image, found)| Some((found?.0, image))),
        );
        for (commit, (name, digest)) in known {
            unread += usize::from(commit == UNREAD);
            // A label may have only the first digits of the commit that is searched for.
            if commit.starts_with(&wanted) || wanted.starts_with(&commit) {
                built.manifests.entry(name).or_default().insert(digest);
            }
        }
        built.notes.extend((unread > 0).then(|| {
            format!(
                "the search by commit left out {} whose config could not be read",
                counted(unread, "image")
            )
        }));
        Ok(built)
    }

    /// Runs the job `commits` while this node leads.
    pub(super) async fn index_commits(self, interval: impl Fn() -> Duration) {
        let mut job = Job::new(
            &self.admin.work,
            "commits",
            "index source commits",
            interval(),
        )
        .on_leader(log::leading(&self.admin.log))
        .delayed();
        let mut swept = None;
        loop {
            if let Some(Ok(has_more)) = job.run(self.index_step(&mut swept)).await {
                job.run_next_in(if has_more { Duration::ZERO } else { interval() });
            }
        }
    }

    /// Indexes one batch, and returns true if more follow. `swept` holds the day of the last sweep, and the revision of
    /// the placement rules at that time.
    pub(crate) async fn index_step(&self, swept: &mut Option<(Day, u64)>) -> Result<bool> {
        let admin = &self.admin;
        if !admin
            .read_unchecked(|view| Ok(feature_level::is_active(view, FIGURES_LEVEL)?))
            .await?
        {
            return Ok(false);
        }
        let stored = admin.look(|view| Ok(resource::get::<Position>(view, SINGLETON)?))?;
        let (revision, before) =
            stored.map_or((ABSENT, None), |one| (one.revision, Some(one.body)));
        let cursor = before.as_ref().map(|before| before.cursor);
        let batch = admin
            .scan(|view| Batch::read(view, before, INDEXED_AT_ONCE))
            .await?;
        let now = Some((day_of(admin.now_ms()), batch.progress.rules_revision));
        if *swept != now {
            self.sweep_commits().await?;
            *swept = now;
        }
        let is_far =
            cursor.is_some_and(|cursor| cursor.abs_diff(batch.progress.cursor) > BATCH as u64);
        if batch.has_more || is_far || !batch.images.is_empty() {
            let mut change = self.index(batch.images).await?;
            change.puts.push(resource::put_command::<Position>(
                SINGLETON,
                batch.progress,
                Some(revision),
            )?);
            admin.write_records(change).await?;
        }
        Ok(batch.has_more)
    }

    /// Returns the writes that bring the index up to date for these manifests.
    async fn index(&self, images: BTreeSet<Image>) -> Result<ChangeResources> {
        let sources = self.admin.scan(|view| sources(view, images)).await?;
        let reads = stream::iter(sources)
            .map(|one| self.commit(one))
            .buffered(READS_AT_ONCE);
        let read: Vec<_> = reads.collect().await;
        self.admin
            .scan(|view| {
                // A placement rule may have confined a repository while its configs were read.
                let (mut change, rules) = (ChangeResources::default(), PlacementRules::load(view)?);
                for ((name, digest), found) in read {
                    let key = |commit: &str| format!("{commit} {}", image_name(&name, &digest));
                    let is_read = found.as_ref().is_none_or(|(commit, _)| commit != UNREAD);
                    if is_read && resource::get::<Commits>(view, &key(UNREAD))?.is_some() {
                        change
                            .deletes
                            .push(resource::delete_command::<Commits>(&key(UNREAD), None));
                    }
                    if let Some((commit, is_label)) = found
                        && !(is_label && is_confined(&rules, &name))
                        && resource::get::<Commits>(view, &key(&commit))?.is_none()
                    {
                        change.puts.push(resource::put_command::<Commits>(
                            &key(&commit),
                            ImageCommit { is_label },
                            None,
                        )?);
                    }
                }
                Ok(change)
            })
            .await
    }

    /// Removes the entries of deleted images and the labels of confined repositories, and tries unread configs again.
    async fn sweep_commits(&self) -> Result<()> {
        let rules = self.admin.look(|view| Ok(PlacementRules::load(view)?))?;
        let kept = move |view: &dyn MetadataView, one: &resource::Stored<ImageCommit>| {
            let Some((_, (name, digest))) = parse_name(&one.name) else {
                return Ok(None);
            };
            let is_allowed = !(one.body.is_label && is_confined(&rules, &name));
            Ok(
                (is_allowed && query::manifest(view, &name, &digest)?.is_some())
                    .then_some(one.body),
            )
        };
        self.admin.sweep::<Commits>(kept).await?;
        for unread in self
            .admin
            .scan(|view| indexed(view, UNREAD))
            .await?
            .chunks(INDEXED_AT_ONCE)
        {
            let images = BTreeSet::from_iter(unread.iter().map(|(_, image)| image.clone()));
            self.admin.write_records(self.index(images).await?).await?;
        }
        Ok(())
    }
}
