//! The pulls that a change makes refused or allowed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::imageset::Keepers;
use metadata::query::{self, browse};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName};
use policy::{Forecast, Policies, Rules};
use tokio::time::{Instant, timeout_at};

use super::{Action, Planner, TagMove, counted};
use crate::Result;

/// About 30 MiB.
const CHECKED_MAX: usize = 100_000;
/// Signatures may be on a node that is down, and that must not hold up the change.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Tags whose verdict may change. They are collected from a view, and checked after it is released.
#[derive(Default)]
pub(crate) struct Pulls {
    /// Each with the rules of its repository, before and after.
    checks: Vec<(TagMove, [Arc<Rules>; 2])>,
    unchecked: u64,
    /// Manifests that go, each with the image that it may sign.
    attachments: Vec<(RepositoryName, Digest, Digest)>,
    /// Indexes that go, each with a platform that stays, and that its signature may cover.
    indexes: Vec<(RepositoryName, Digest, Digest)>,
}

impl Pulls {
    /// Also lists the moves in the plan.
    pub(crate) fn of_moves<'m>(
        view: &dyn MetadataView,
        planner: &mut Planner,
        moves: impl IntoIterator<Item = &'m TagMove>,
    ) -> Result<Pulls> {
        let (mut pulls, mut known) = (
            Pulls::default(),
            BTreeMap::<&RepositoryName, Arc<Rules>>::new(),
        );
        for one in moves.into_iter().filter(|one| one.before != one.after) {
            planner.moved(one);
            if one.after.is_none() {
                let keeper = Keepers::of(view, &one.repository)?.tag(&one.tag)?;
                planner.warn(keeper.map(|set| {
                    format!("the image set {set} names {}:{}", one.repository, one.tag)
                }));
            }
            if !known.contains_key(&one.repository) {
                known.insert(
                    &one.repository,
                    Arc::new(Rules::load(view, &one.repository)?),
                );
            }
            let Some(rules) = known
                .get(&one.repository)
                .filter(|rules| rules.can_refuse())
            else {
                continue;
            };
            match (one.tag.attachment(), one.before, one.after) {
                (Some((subject, _)), Some(before), None) => {
                    pulls.loses(&one.repository, before, subject)
                }
                (None, _, Some(_)) => pulls.add(one.clone(), [rules.clone(), rules.clone()]),
                _ => {}
            }
        }
        Ok(pulls)
    }

    /// Every tag of a repository whose rules change.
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
        super::rules::each_tag(view, name, |tag, digest| {
            if tag.attachment().is_none() {
                self.add(
                    TagMove::new(name, tag, Some(digest), Some(digest)),
                    rules.clone(),
                );
            }
        })
    }

    fn add(&mut self, one: TagMove, rules: [Arc<Rules>; 2]) {
        if self.checks.len() < CHECKED_MAX {
            self.checks.push((one, rules));
        } else {
            self.unchecked += 1;
        }
    }

    /// `attachment` of the image `subject` goes.
    pub(crate) fn loses(&mut self, name: &RepositoryName, attachment: Digest, subject: Digest) {
        if self.attachments.len() < CHECKED_MAX {
            self.attachments.push((name.clone(), attachment, subject));
        }
    }

    /// `index` goes, and its `platform` stays.
    pub(crate) fn unlists(&mut self, name: &RepositoryName, index: Digest, platform: Digest) {
        if self.indexes.len() < CHECKED_MAX {
            self.indexes.push((name.clone(), index, platform));
        }
    }

    /// Keeps the attachments whose image has a tag in the state `after`.
    pub(crate) fn without_untagged(mut self, after: &dyn MetadataView) -> Result<Pulls> {
        for (name, attachment, subject) in std::mem::take(&mut self.attachments) {
            if query::manifest(after, &name, &subject)?.is_some()
                && !browse::tags_of(after, &name, &subject, 1)?.is_empty()
            {
                self.attachments.push((name, attachment, subject));
            }
        }
        Ok(self)
    }

    /// Adds the effects, and warns of refusals.
    pub(crate) async fn note(self, policies: &Policies, planner: &mut Planner) {
        let (deadline, mut unchecked) = (Instant::now() + TIMEOUT, self.unchecked);
        // By whether the tag works now: the first refusal, and their number.
        let mut refused = BTreeMap::<bool, (String, u64)>::new();
        let (unbound, mut is_late) = (planner.hasher.clone(), false);
        for (one, [before, after]) in &self.checks {
            let target = format!("{}:{}", one.repository, one.tag);
            let verdicts = async {
                let was = forecast(policies, before, one, one.before, None).await;
                (
                    was,
                    forecast(policies, after, one, one.after, one.source.as_ref()).await,
                )
            };
            let verdicts = if Instant::now() < deadline {
                timeout_at(deadline, Box::pin(verdicts)).await.ok()
            } else {
                None
            };
            is_late |= verdicts.is_none();
            match verdicts {
                Some((Some(Forecast::Refused(_)), Some(Forecast::Allowed))) => {
                    planner.effect(Action::Allow, target, "")
                }
                Some(
                    (_, Some(Forecast::Allowed))
                    | (Some(Forecast::Refused(_)), Some(Forecast::Refused(_))),
                ) => {}
                Some((was, Some(Forecast::Refused(reason)))) => {
                    let first = refused.entry(was == Some(Forecast::Allowed));
                    first
                        .or_insert_with(|| (format!("{target}: {reason}"), 0))
                        .1 += 1;
                    planner.effect(Action::Refuse, target, &reason);
                }
                _ => unchecked += 1,
            }
            tokio::task::coop::consume_budget().await;
        }
        planner.warn(refused.into_iter().rev().map(refusals));
        planner.warn((unchecked > 0).then(|| {
            format!(
                "the scan and signature rules were not checked for {}",
                counted(unchecked, "tag")
            )
        }));
        if is_late {
            // How far the checks came differs from run to run, and such a plan could never be confirmed.
            planner.hasher = unbound;
            planner.bind(&[b"timeout"]);
        }
        self.note_signatures(policies, planner, deadline).await;
    }

    async fn note_signatures(self, policies: &Policies, planner: &mut Planner, deadline: Instant) {
        let own = async |name: &RepositoryName, digest| {
            let found = timeout_at(deadline, Box::pin(policies.own_signatures(name, digest))).await;
            found
                .ok()
                .and_then(std::result::Result::ok)
                .unwrap_or_default()
        };
        for (name, attachment, subject) in &self.attachments {
            let rules = own(name, *subject).await.into_iter();
            planner.warn(rules.filter(|(_, signature)| *signature == Some(*attachment)).map(|(rule, _)| {
                format!("this deletes the signature of {name}@{subject}; without another, the signature rule {rule} refuses its pulls")
            }));
        }
        for (name, index, platform) in &self.indexes {
            let rules = own(name, *platform)
                .await
                .into_iter()
                .zip(own(name, *index).await);
            planner.warn(rules.filter(|(platform, index)| platform.1.is_none() && index.1.is_some()).map(|((rule, _), _)| {
                format!("the platform {name}@{platform} stays, but loses the signature of its index; without another, the signature rule {rule} refuses its pulls")
            }));
        }
    }
}

fn refusals((works, (first, count)): (bool, (String, u64))) -> String {
    let which = if works { " that can be pulled now" } else { "" };
    let example = if count == 1 { "," } else { ", such as" };
    format!(
        "this refuses pulls of {}{which}{example} {first}",
        counted(count, "tag")
    )
}

/// `None` where the tag does not exist.
async fn forecast(
    policies: &Policies,
    rules: &Rules,
    one: &TagMove,
    digest: Option<Digest>,
    source: Option<&RepositoryName>,
) -> Option<Forecast> {
    let forecast = policies
        .forecast(rules, (&one.repository, &one.tag), digest?, source)
        .await;
    Some(forecast.unwrap_or(Forecast::Unknown))
}
