//! Deletes all untagged images in the repositories that match a pattern.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use input::counted;
use metadata::age::Now;
use metadata::command::{Command, DeleteManifest, Publish};
use metadata::feature_level::FLOOR;
use metadata::ids::LogIndex;
use metadata::pattern::RepositoryPattern;
use metadata::pulls::{self, IN_USE_MS};
use metadata::query;
use metadata::query::usage::Contents;
use metadata::response::Response;
use metadata::view::MetadataView;
use oci::{Digest, Reference, RepositoryName};
use policy::{Policies, Rules};
use proto::admin::DeleteUntaggedReply;
use proto::resource::LastPull;

use super::Catalog;
use crate::change::PROPOSALS_AT_ONCE;
use crate::plan::{self, Action, Planner, Pulls};
use crate::{AdminError, Principal, Result, blocking, deadline};

/// Once a plan contains this many manifests, no more repositories are added to it. The remaining repositories are left
/// for a later request.
const PLANNED_MAX: usize = 200_000;
/// How long a push of a multi-platform image may take.
const PUSH_MAX_MS: u64 = 3_600_000;

#[derive(Default)]
struct Doomed {
    /// The manifests to delete, in batches. No manifest references another in the same batch, so a batch can be deleted
    /// concurrently.
    rounds: Vec<(RepositoryName, Vec<Digest>)>,
    planned_at: LogIndex,
    has_more: bool,
}

fn plan(
    view: &dyn MetadataView,
    (principal, pattern): (&Principal, &RepositoryPattern),
    policies: Option<&Policies>,
    (now_ms, spares_in_use): (u64, bool),
) -> Result<(Doomed, Planner, Pulls)> {
    let names =
        query::matching_repositories(view, std::slice::from_ref(pattern), None, usize::MAX)?;
    let (mut doomed, mut planner) = (Doomed::default(), Planner::default());
    let (text, mut count, mut pulled) = (pattern.as_str(), 0, Vec::new());
    planner.hint(
        names
            .is_empty()
            .then(|| format!("no repository matches {text}{}", plan::hint(text))),
    );
    for name in names {
        doomed.has_more = count >= PLANNED_MAX;
        // Pull-through caches are skipped: they have their own eviction, and many of their images are pulled by digest.
        if doomed.has_more || mirror::cache::is_cached(view, &name)? {
            continue;
        } else if let Err(error) = principal.require(&name, access::Role::Maintain) {
            // An owner's pattern does not cover the scanner's database.
            planner.note([format!("{name} is left out: {error}")]);
            continue;
        }
        let rounds = Contents::read(view, &name)?.map(|contents| contents.into_untagged(view));
        let mut spared = BTreeSet::new();
        for (depth, mut round) in rounds.transpose()?.into_iter().flatten().enumerate() {
            if depth == 0 {
                let in_use = in_use(view, policies, (&name, &round), now_ms)?;
                if spares_in_use {
                    let roots = in_use.into_iter().chain(being_pushed(view, &name, &round)?);
                    let closure =
                        query::closure(view, &name, roots, query::Attachments::None, usize::MAX)?;
                    spared.extend(closure.manifests.into_iter().map(|(digest, ..)| digest));
                } else {
                    pulled.extend(in_use.iter().map(|digest| format!("{name}@{digest}")));
                }
            }
            round.retain(|digest| !spared.contains(digest));
            for digest in &round {
                let reason = if depth == 0 { "" } else { "a platform" };
                planner.effect(Action::DeleteImage, format!("{name}@{digest}"), reason);
            }
            count += round.len();
            doomed.rounds.push((name.clone(), round));
        }
    }
    planner.harm(pulled.first().map(|first| {
        let images = counted(pulled.len(), "untagged image");
        format!("clients have pulled {images} in the last week, such as {first}; a deployment may name such a digest")
    }));
    doomed.planned_at = view.applied();
    let pulls = unsigned_platforms(view, &doomed)?;
    Ok((doomed, planner, pulls))
}

/// Returns the pulls that may be refused after the deletion. If a signed index is deleted but one of its platform
/// manifests is kept, that manifest may lose the signature that it relied on.
fn unsigned_platforms(view: &dyn MetadataView, doomed: &Doomed) -> Result<Pulls> {
    let mut gone = Vec::new();
    for (name, round) in &doomed.rounds {
        if Rules::load(view, name)?.can_refuse() {
            gone.extend(
                round
                    .iter()
                    .map(|digest| (name.clone(), Reference::Digest(*digest))),
            );
        }
    }
    Pulls::without(view, gone)
}

/// Returns the images that were pulled in the last week, themselves or by a platform. Pulls by tag count too, because
/// a deployment often pins a digest while the image is still tagged. An image that has only had HEAD requests, as during
/// a push, is not in use.
fn in_use(
    view: &dyn MetadataView,
    policies: Option<&Policies>,
    (name, images): (&RepositoryName, &[Digest]),
    now_ms: u64,
) -> Result<Vec<Digest>> {
    let (now, mut found) = (Now::read(view, now_ms)?, Vec::new());
    let is_recent = |pull: LastPull| pull.count > 0 && now.age_ms(pulls::stamp(pull)) <= IN_USE_MS;
    for digest in images {
        let pulls = policies.map(|policies| policies.pulls_with_platforms(view, name, *digest));
        found.extend(
            pulls
                .transpose()?
                .into_iter()
                .flatten()
                .any(is_recent)
                .then_some(*digest),
        );
    }
    Ok(found)
}

/// Returns the images that are new and have never had a tag. They may be the platforms of a push that is still running.
fn being_pushed(
    view: &dyn MetadataView,
    name: &RepositoryName,
    images: &[Digest],
) -> Result<Vec<Digest>> {
    let (now, mut once_tagged, mut found) = (query::time(view)?.0, BTreeSet::new(), Vec::new());
    query::tag_histories(view, name, |_, history| {
        once_tagged.extend(history.iter().flat_map(|change| change.digest))
    })?;
    for digest in images.iter().filter(|digest| !once_tagged.contains(digest)) {
        let since = query::manifest(view, name, digest)?.and_then(|record| record.unneeded_since);
        found.extend(
            since
                .is_none_or(|since| since.plus_ms(PUSH_MAX_MS) > now)
                .then_some(*digest),
        );
    }
    Ok(found)
}

impl Catalog {
    /// Deletes the images that no tag, index or image set references, along with their platform manifests. The deleted
    /// images can be restored.
    #[crate::boxed]
    pub async fn delete_untagged(
        &self,
        principal: &Principal,
        repositories: &str,
    ) -> Result<DeleteUntaggedReply> {
        self.delete_untagged_sparing(principal, repositories, false)
            .await
    }

    /// Like [`Catalog::delete_untagged`]. If `spares_in_use` is true, images that are in use or still being pushed stay.
    #[crate::boxed]
    pub async fn delete_untagged_sparing(
        &self,
        principal: &Principal,
        repositories: &str,
        spares_in_use: bool,
    ) -> Result<DeleteUntaggedReply> {
        if repositories.contains('*') {
            principal.authority()?.require(repositories)?;
            if !matches!(principal, Principal::Operator) {
                self.registry.require_deletes()?;
            }
        } else {
            self.may_delete(principal, &RepositoryName::parse(repositories)?)?;
        }
        let (admin, pattern) = (self.admin.clone(), repositories.parse()?);
        admin.log.require_level(FLOOR, deadline()).await?;
        admin.read_unchecked(|_| Ok(())).await?;
        let policies = self.states.as_ref().map(|states| states.policies.clone());
        let caller = principal.clone();
        let planned = blocking(move || {
            admin.look(|view| {
                plan(
                    view,
                    (&caller, &pattern),
                    policies.as_deref(),
                    (admin.now_ms(), spares_in_use),
                )
            })
        });
        let (doomed, mut planner, pulls) = planned.await?;
        if let Some(states) = &self.states {
            pulls.note(&states.policies, &mut planner).await;
        }
        self.admin.admit(planner, false)?;
        let (catalog, who) = (self.clone(), principal.name().to_owned());
        self.admin
            .tracked(async move { catalog.delete_doomed(&who, doomed).await })
            .await
    }

    /// Deletes the planned manifests. A manifest is skipped if it was pushed, tagged or added to an index after the
    /// plan was made.
    async fn delete_doomed(&self, who: &str, doomed: Doomed) -> Result<DeleteUntaggedReply> {
        let mut reply = DeleteUntaggedReply {
            has_more: doomed.has_more,
            ..DeleteUntaggedReply::default()
        };
        for (name, round) in doomed.rounds {
            let delete = |digest| {
                let repository = name.clone();
                let command = Command::Publish(Publish {
                    removed: vec![DeleteManifest { repository, digest }],
                    planned_at: doomed.planned_at,
                    removes_tags: true,
                    ..Publish::default()
                });
                self.admin.log.propose(command, who, deadline())
            };
            let mut outcomes = stream::iter(round)
                .map(delete)
                .buffer_unordered(PROPOSALS_AT_ONCE);
            while let Some(outcome) = outcomes.next().await {
                match outcome?.response {
                    _ if self.admin.work.is_closing() => {
                        return Err(AdminError::Unavailable("this node is stopping".to_owned()));
                    }
                    Response::Rejected(_) => reply.skipped_manifests += 1,
                    _ => reply.deleted_manifests += 1,
                }
            }
            self.usages.remove(&name);
        }
        Ok(reply)
    }
}
