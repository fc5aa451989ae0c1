//! The rules of placement, and counting links anew when repositories get another one.

use oci::Digest;

use super::{ApplyError, Refusal, Scope, index};
use crate::codec::Record;
use crate::command::{PutManifest, RecountLinks, SetPlacementRules};
use crate::ids::{LogIndex, RepositoryId, RuleId};
use crate::key::{self, Reader, Table};
use crate::placement::{PlacementRules, Recount};
use crate::query;
use crate::record::{BlobRecord, LinkRecord};
use crate::response::{Rejection, Response};
use crate::scan;

/// How many links one step may look at.
pub const MAX_RECOUNT_BUDGET: u32 = 10_000;

fn load(scope: &Scope<'_, '_>, revision: LogIndex) -> Result<PlacementRules, Refusal> {
    let rules = PlacementRules::load(scope.state)?;
    match rules.revision == revision {
        true => Ok(rules),
        false => Err(Rejection::StaleRules {
            current: rules.revision,
        }
        .into()),
    }
}

pub(super) fn set(
    scope: &mut Scope<'_, '_>,
    command: &SetPlacementRules,
) -> Result<Response, Refusal> {
    scope.cluster()?;
    let before = load(scope, command.expected_revision)?;
    let after = before.replaced(scope.at, &command.rules);
    let after = after.ok_or(Rejection::OutOfBounds)?;
    scope.save(key::single(Table::PlacementRules), &after);
    Ok(Response::Done)
}

/// Links that are made meanwhile are counted under the new rule from the start, so the order does not matter.
pub(super) fn recount(
    scope: &mut Scope<'_, '_>,
    command: RecountLinks,
) -> Result<Response, Refusal> {
    if command.budget == 0 || command.budget > MAX_RECOUNT_BUDGET {
        return Err(Rejection::OutOfBounds.into());
    }
    let mut rules = load(scope, command.revision)?;
    let Some(recount) = rules.recount else {
        return Ok(Response::Done);
    };
    let after = recount.after;
    let after = after.map(|(repository, digest)| key::link(repository, &digest));
    let budget = command.budget as usize;
    let links = key::table(Table::Link);
    let links = scan::page(
        scope.state,
        &links,
        after.as_deref(),
        budget,
        |key, value| {
            let mut parts = Reader::new(Table::Link, key)?;
            let (repository, digest) = (RepositoryId(parts.number()?), parts.digest()?);
            Ok(Some((repository, digest, LinkRecord::decode(key, value)?)))
        },
    )?;
    let mut known: Option<(RepositoryId, RuleId)> = None;
    for (repository, digest, link) in &links {
        let rule = match known {
            Some((same, rule)) if same == *repository => rule,
            _ => rule_of(scope, &rules, *repository)?,
        };
        known = Some((*repository, rule));
        count_under(scope, *repository, digest, *link, rule)?;
    }
    rules.recount = match links.last() {
        Some((repository, digest, _)) if links.len() == budget => Some(Recount {
            after: Some((*repository, *digest)),
        }),
        _ => None,
    };
    if rules.recount.is_none() {
        forget_retired(scope, &mut rules)?;
    }
    scope.save(key::single(Table::PlacementRules), &rules);
    Ok(Response::Done)
}

/// A manifest that is pushed while links are counted anew relies on the copies that its rule asks for. Under the rule of before a
/// node might drop one of them.
pub(super) fn count_blobs_of(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    command: &PutManifest,
    rules: &PlacementRules,
) -> Result<(), ApplyError> {
    if rules.recount.is_none() {
        return Ok(());
    }
    let rule = rules.rule_of(&command.repository);
    for blob in &command.facts.blobs {
        if let Some(link) = scope.load(&key::link(repository, &blob.digest))? {
            count_under(scope, repository, &blob.digest, link, rule)?;
        }
    }
    Ok(())
}

fn count_under(
    scope: &mut Scope<'_, '_>,
    repository: RepositoryId,
    digest: &Digest,
    link: LinkRecord,
    rule: RuleId,
) -> Result<(), ApplyError> {
    if link.rule == rule {
        return Ok(());
    }
    let before: BlobRecord = scope.load_promised(
        &key::blob(digest),
        "a repository links a blob that has no record",
    )?;
    let mut after = before.clone();
    after.count_link(Some(link.rule), Some(rule));
    let counted = LinkRecord { rule, ..link };
    index::put_link(scope, repository, digest, Some(link), Some(counted));
    index::put_blob(scope, digest, Some(&before), &after)
}

fn rule_of(
    scope: &Scope<'_, '_>,
    rules: &PlacementRules,
    repository: RepositoryId,
) -> Result<RuleId, ApplyError> {
    let name = query::repository_name(scope.state, repository)?;
    let law = "a repository has no state record";
    Ok(rules.rule_of(&name.ok_or(ApplyError::Broken { law })?))
}

/// Blobs that nobody links any more stay where they were, and their rule with them.
fn forget_retired(scope: &Scope<'_, '_>, rules: &mut PlacementRules) -> Result<(), ApplyError> {
    if rules.retired.is_empty() {
        return Ok(());
    }
    let groups = query::blob_groups(scope.state)?;
    let is_used = |rule: RuleId| groups.iter().any(|group| group.rules.contains(&rule));
    rules.retired.retain(|rule| is_used(rule.id));
    Ok(())
}
