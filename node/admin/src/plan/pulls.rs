//! Finds the pulls that a change would block or unblock, by running the real pull checks on the state before and after
//! the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metadata::changes::{Changes, Overlay};
use metadata::query::{self, Attachments, browse};
use metadata::view::MetadataView;
use metadata::{difference, imageset};
use oci::{Digest, Reference, RepositoryName, Tag};
use policy::{Forecast, Policies, Rules};
use tokio::time::{Instant, timeout_at};

use super::{Action, Planner, Warning, counted, image, image_set};
use crate::{AdminError, Principal, Result};

/// The maximum number of pulls that one plan checks. This many take about 30 MiB of memory.
const CHECKED_MAX: usize = 100_000;
/// The time limit for checking all pulls of a plan. Signatures may be stored on a node that is down, which must not
/// block the change.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A repository, with its scan and signature rules before and after the change.
struct Ruled {
    name: RepositoryName,
    rules: [Arc<Rules>; 2],
}

/// One pull to check: either a tag, or a digest that is listed in an image set.
struct Check {
    repository: Arc<Ruled>,
    reference: Reference,
    before: Option<Digest>,
    after: Digest,
}

/// The pulls that a change may block or unblock. They are collected while a metadata view is held, and checked after
/// the view is released.
#[derive(Default)]
pub(crate) struct Pulls {
    checks: Vec<Check>,
    unchecked: u64,
    /// The metadata writes of the simulated change. Empty if only the rules change.
    changes: Changes,
    /// True if `changes` is a prediction of the next retention run. Refused pulls then cause warnings, but are not
    /// listed as effects of the plan.
    pub(super) is_forecast: bool,
    /// True if the predicted deletions do not depend on the change, so that only a stricter rule refuses the pulls.
    pub(super) happens_anyway: bool,
    /// The source repositories of the blobs that a release copies.
    pub(crate) lenders: BTreeSet<RepositoryName>,
}

/// A repository whose tags or manifests the simulated change modifies.
struct Touched {
    ruled: Arc<Ruled>,
    /// Maps each tag or digest that is listed in an image set to the name of one such set.
    in_sets: BTreeMap<String, String>,
    moved: BTreeSet<Tag>,
    /// The manifests whose signatures or parent indexes have changed. Their child manifests are affected too.
    resigned: BTreeSet<Digest>,
    /// The manifests that the change adds. Adding a manifest can change whether an index that lists it may be pulled.
    added: Vec<Digest>,
}

impl Touched {
    fn load(view: &dyn MetadataView, name: &RepositoryName) -> Result<Touched> {
        let rules = Arc::new(Rules::load(view, name)?);
        let named = imageset::named(view, name)?.into_iter();
        Ok(Touched {
            ruled: Arc::new(Ruled {
                name: name.clone(),
                rules: [rules.clone(), rules],
            }),
            in_sets: named
                .map(|(reference, keep)| (reference.to_string(), keep.set))
                .collect(),
            moved: BTreeSet::new(),
            resigned: BTreeSet::new(),
            added: Vec::new(),
        })
    }

    /// Returns the manifests whose pulls the change may indirectly block or unblock.
    fn neighbours(&self, after: &dyn MetadataView) -> Result<BTreeSet<Digest>> {
        let name = &self.ruled.name;
        let mut found = query::indexes_above(after, name, self.added.iter().copied())?;
        let roots = self.resigned.iter().copied();
        let below = query::closure(after, name, roots, Attachments::None, usize::MAX)?;
        found.extend(below.manifests.into_iter().map(|(digest, ..)| digest));
        Ok(found)
    }
}

impl Pulls {
    /// Collects the pulls that a simulated change to tags and manifests affects. Also adds the changed tags to the
    /// plan, and warns if a deleted image is listed in an image set.
    pub(crate) fn of_trial(
        view: &dyn MetadataView,
        changes: Changes,
        caller: &Principal,
        planner: &mut Planner,
    ) -> Result<Pulls> {
        let mut shown = BTreeMap::new();
        Pulls::of_changes(view, changes, |name, reference, digests, set| {
            if let Reference::Tag(tag) = reference {
                planner.moved(name, tag, digests);
            }
            if let Some(set) = set.filter(|_| digests[1].is_none()) {
                let set = shown
                    .entry(set.clone())
                    .or_insert_with(|| image_set(view, caller, set));
                planner.harm([format!("{set} names {}", image(name, reference))]);
            }
        })
    }

    /// Collects the pulls that are affected by deleting `gone`. Use it when there are too many deletions to simulate as
    /// commands. The caller must add the deletions to the plan.
    pub(crate) fn without(
        view: &dyn MetadataView,
        gone: Vec<(RepositoryName, Reference)>,
    ) -> Result<Pulls> {
        Pulls::of_changes(view, difference::without(view, gone)?, |_, _, _, _| ())
    }

    /// Collects the pulls that `changes` affects. Calls `visit` for each changed tag or manifest, with its old and new
    /// digests and the name of an image set that lists it, if any.
    fn of_changes(
        view: &dyn MetadataView,
        changes: Changes,
        mut visit: impl FnMut(&RepositoryName, &Reference, [Option<Digest>; 2], Option<&String>),
    ) -> Result<Pulls> {
        let mut pulls = Pulls::default();
        let after = Overlay::with_changes(view, &changes);
        let mut repositories = BTreeMap::new();
        difference::each(view, &changes, |name, reference, digests| {
            if !repositories.contains_key(name) {
                repositories.insert(name.clone(), Touched::load(view, name)?);
            }
            if let Some(touched) = repositories.get_mut(name) {
                visit(
                    name,
                    &reference,
                    digests,
                    touched.in_sets.get(&reference.to_string()),
                );
                if touched.ruled.rules[1].can_refuse() {
                    pulls.add_change([view, &after], touched, reference, digests)?;
                }
            }
            Ok::<_, AdminError>(())
        })?;
        for touched in repositories.values() {
            pulls.add_neighbours([view, &after], touched)?;
        }
        Ok(Pulls { changes, ..pulls })
    }

    fn add_change(
        &mut self,
        states: [&dyn MetadataView; 2],
        touched: &mut Touched,
        reference: Reference,
        [before, after]: [Option<Digest>; 2],
    ) -> Result<()> {
        let name = &touched.ruled.name;
        match &reference {
            Reference::Digest(digest) => {
                let holder = states[usize::from(after.is_some())];
                let record = query::manifest(holder, name, digest)?;
                let listed = query::references(holder, name, digest)?.unwrap_or_default();
                touched
                    .resigned
                    .extend(record.and_then(|record| record.subject));
                touched.resigned.extend(listed.manifests);
                touched.added.extend(after);
            }
            Reference::Tag(tag) => match (tag.attachment(), after) {
                (Some((subject, _)), _) => touched.resigned.extend([subject]),
                (None, Some(after)) => {
                    touched.moved.insert(tag.clone());
                    self.add(&touched.ruled, reference, before, after);
                }
                (None, None) => {}
            },
        }
        Ok(())
    }

    fn add_neighbours(
        &mut self,
        [view, after]: [&dyn MetadataView; 2],
        touched: &Touched,
    ) -> Result<()> {
        let name = &touched.ruled.name;
        for digest in touched.neighbours(after)? {
            for tag in browse::tags_of(view, name, &digest, usize::MAX)? {
                let stays =
                    !touched.moved.contains(&tag) && query::tag(after, name, &tag)?.is_some();
                if stays && tag.attachment().is_none() {
                    self.add(&touched.ruled, Reference::Tag(tag), Some(digest), digest);
                }
            }
            if touched.in_sets.contains_key(&digest.to_string())
                && query::manifest(view, name, &digest)?.is_some()
            {
                self.add(
                    &touched.ruled,
                    Reference::Digest(digest),
                    Some(digest),
                    digest,
                );
            }
        }
        Ok(())
    }

    /// Adds checks for a repository whose rules change: one for every tag, and one for every digest that is listed in
    /// an image set.
    pub(super) fn add_repository(
        &mut self,
        view: &dyn MetadataView,
        after: &dyn MetadataView,
        name: &RepositoryName,
    ) -> Result<()> {
        let rules = [Rules::load(view, name)?, Rules::load(after, name)?].map(Arc::new);
        if !rules.iter().any(|rules| rules.can_refuse()) {
            return Ok(());
        }
        let ruled = Arc::new(Ruled {
            name: name.clone(),
            rules,
        });
        // Check the images in image sets first, because they are known to be deployed.
        let named = imageset::named(after, name)?;
        for digest in
            BTreeSet::from_iter(named.iter().filter_map(|(reference, _)| reference.digest()))
        {
            if query::manifest(view, name, digest)?.is_some() {
                self.add(&ruled, Reference::Digest(*digest), Some(*digest), *digest);
            }
        }
        super::rules::each_tag(view, name, |tag, digest| {
            if tag.attachment().is_none() {
                self.add(&ruled, Reference::Tag(tag), Some(digest), digest);
            }
        })
    }

    fn add(
        &mut self,
        repository: &Arc<Ruled>,
        reference: Reference,
        before: Option<Digest>,
        after: Digest,
    ) {
        if self.checks.len() < CHECKED_MAX {
            self.checks.push(Check {
                repository: repository.clone(),
                reference,
                before,
                after,
            });
        } else {
            self.unchecked += 1;
        }
    }

    /// Checks the collected pulls, and adds those that become blocked or unblocked to the plan. Blocked pulls also
    /// cause a warning. In a retention forecast, they cause only the warning.
    pub(crate) async fn note(self, policies: &Policies, planner: &mut Planner) {
        let deadline = Instant::now() + TIMEOUT;
        let assumed = (!self.changes.is_empty())
            .then(|| Box::new(policies.assuming(self.changes, self.lenders)));
        let states = [policies, assumed.as_deref().unwrap_or(policies)];
        if let Some(assumed) = &assumed {
            planner.harm(
                assumed
                    .loses_scan_database(policies)
                    .map(|(name, reference)| scan_database_warning(&name, &reference)),
            );
        }
        let (unbound, mut passed) = (planner.hasher.clone(), Vec::new());
        let mut unchecked = self.unchecked;
        let mut is_late = false;
        let mut refused = BTreeMap::<Refused, (String, u64)>::new();
        for check in &self.checks {
            let verdicts = if Instant::now() < deadline {
                timeout_at(deadline, Box::pin(check.verdicts(states)))
                    .await
                    .ok()
            } else {
                None
            };
            is_late |= verdicts.is_none();
            let target = || image(&check.repository.name, &check.reference);
            let is_tag = check.reference.tag().is_some();
            match verdicts {
                None | Some((_, Forecast::Unknown)) => unchecked += 1,
                Some((was, Forecast::Allowed)) => {
                    if is_tag && matches!(was, Some(Forecast::Refused(_))) {
                        planner.effect(Action::Allow, target(), "");
                    }
                    passed.extend((check.before != Some(check.after)).then_some(check));
                }
                Some((Some(Forecast::Refused(_)), _)) if check.before == Some(check.after) => {}
                Some((was, Forecast::Refused(reason))) => {
                    let (which, action) = match was {
                        _ if !is_tag => (Refused::Deployed, Action::RefuseImage),
                        Some(Forecast::Allowed) => (Refused::Working, Action::Refuse),
                        _ => (Refused::Published, Action::Refuse),
                    };
                    let first = || (format!("{}: {reason}", check.example(assumed.is_some())), 0);
                    refused.entry(which).or_insert_with(first).1 += 1;
                    if !self.is_forecast {
                        planner.effect(action, target(), &reason);
                    }
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        // A stricter rule names the pulls that it refuses. A change to tags or manifests does not.
        let classify = if assumed.is_some() && !self.happens_anyway {
            Warning::Harm
        } else {
            Warning::Hint
        };
        warn_of_refused(refused, (self.is_forecast, classify), unchecked, planner);
        // Keep this warning out of the plan's ID. A real release scans its images first, so it does not get the warning
        // even if its dry run did.
        planner.hint_outside_id(stale_warning(passed, states[1], deadline).await);
        if is_late {
            // After a timeout, leave the results out of the plan's ID. The number of finished checks varies between
            // runs, so the ID would never match when the user confirms it.
            planner.hasher = unbound;
            planner.bind(&[b"timeout"]);
        }
    }
}

/// Adds a warning for each kind of refused pull, and one for the pulls that were not checked. `refused` holds the first
/// example and the count of each kind.
fn warn_of_refused(
    refused: BTreeMap<Refused, (String, u64)>,
    (is_forecast, classify): (bool, fn(String) -> Warning),
    unchecked: u64,
    planner: &mut Planner,
) {
    let cause = if is_forecast {
        "the next retention run deletes a signed index, and so"
    } else {
        "this"
    };
    for (which, (first, count)) in refused {
        planner.warn([classify(format!(
            "{cause} {}",
            which.warning(&first, count)
        ))]);
    }
    if unchecked > 0 {
        let tags = counted(unchecked, "tag");
        planner.hint([format!(
            "the scan and signature rules were not checked for {tags}"
        )]);
    }
}

/// Returns a warning if the change points tags to images whose scan results are stale. If the check of an image fails or
/// misses the deadline, its result is treated as stale.
async fn stale_warning(passed: Vec<&Check>, after: &Policies, deadline: Instant) -> Option<String> {
    let mut stale = Vec::new();
    for check in passed {
        let Ruled { name, rules } = &*check.repository;
        if rules[1].block_findings() {
            let is_stale = timeout_at(
                deadline,
                Box::pin(after.rests_on_stale_scan(name, check.after)),
            )
            .await;
            if !matches!(is_stale, Ok(Ok(false))) {
                stale.push(format!("{}@{}", image(name, &check.reference), check.after));
            }
        }
    }
    let others = match stale.len() {
        0 | 1 => String::new(),
        count => format!("; the same holds for {}", counted(count - 1, "other tag")),
    };
    Some(format!(
        "the scan result for {} is overdue or from an older database, so the next scan may refuse its pulls{others}",
        stale.first()?
    ))
}

impl Check {
    /// Returns the image's name for a warning. If a tag is refused because its image lost a signature, the name
    /// includes the digest, so that the user knows which digest to sign again.
    fn example(&self, is_trial: bool) -> String {
        let image = image(&self.repository.name, &self.reference);
        if is_trial && self.reference.tag().is_some() && self.before == Some(self.after) {
            format!("{image}@{}", self.after)
        } else {
            image
        }
    }

    /// Returns the outcome of the pull before and after the change. The first value is `None` if the tag does not exist
    /// yet.
    async fn verdicts(&self, states: [&Policies; 2]) -> (Option<Forecast>, Forecast) {
        let Ruled { name, rules } = &*self.repository;
        let verdict = async |side: usize, digest| {
            let verdict = states[side].verdict(&rules[side], name, &self.reference, digest);
            verdict.await.unwrap_or(Forecast::Unknown)
        };
        let before = match self.before {
            Some(digest) => Some(verdict(0, digest).await),
            None => None,
        };
        (before, verdict(1, self.after).await)
    }
}

/// The kind of reference that cannot be pulled after the change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Refused {
    /// A tag that could be pulled before the change.
    Working,
    /// A tag that is new, or that was not known to be pullable before the change.
    Published,
    /// A digest that is listed in an image set.
    Deployed,
}

impl Refused {
    fn warning(self, first: &str, count: u64) -> String {
        let what = match self {
            Refused::Working => format!("{} that can be pulled now", counted(count, "tag")),
            Refused::Published => counted(count, "tag"),
            Refused::Deployed => format!("{} that an image set names", counted(count, "digest")),
        };
        let example = if count == 1 { "," } else { ", such as" };
        format!("refuses pulls of {what}{example} {first}")
    }
}

pub(crate) fn scan_database_warning(name: &RepositoryName, reference: &Reference) -> String {
    let database = image(name, reference);
    format!(
        "this deletes {database}, which is the scanner's database (scan.database), so scans will fail"
    )
}
