//! Rules of placement: every link is counted under one, and every blob counts its links by them.

use std::collections::{BTreeMap, BTreeSet};

use oci::Digest;

use super::Checker;
use crate::ids::{RepositoryId, RuleId};
use crate::key::{self, Table};
use crate::query;
use crate::record::{BlobRecord, LinkRecord};
use crate::view::ViewError;

pub(super) fn check(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    numbers(checker);
    let uniform = links(checker)?;
    blobs(checker, &uniform)
}

/// For each repository, the rule that all of its links are counted under, or `None` while they differ.
type UniformRules = BTreeMap<RepositoryId, Option<RuleId>>;

const MISCOUNTED: &str =
    "a blob's stored number of links for each placement rule differs from a recount";

fn numbers(checker: &mut Checker<'_>) {
    let rules = &checker.rules;
    let all = || rules.rules.iter().chain(&rules.retired);
    let ids: BTreeSet<RuleId> = all().map(|rule| rule.id).collect();
    let is_distinct = ids.len() == all().count() && !ids.contains(&RuleId::DEFAULT);
    let is_given = ids.last().is_none_or(|last| *last <= rules.last_id);
    let holds = is_distinct && is_given && rules.revision <= checker.view.applied();
    let key = key::single(Table::PlacementRules);
    checker.expect(
        holds,
        "the placement rules have a duplicate or invalid ID, or a revision that has not been \
         applied",
        &key,
    );
}

fn links(checker: &mut Checker<'_>) -> Result<UniformRules, ViewError> {
    let (mut uniform, mut wanted) = (UniformRules::new(), None);
    checker.each_record::<LinkRecord>(Table::Link, |checker, key, mut parts, link| {
        let (repository, digest) = (RepositoryId(parts.number()?), parts.digest()?);
        let is_known = link.rule == RuleId::DEFAULT || checker.rules.terms(link.rule).is_some();
        checker.expect(
            is_known,
            "a blob link refers to an unknown placement rule",
            key,
        );
        let is_recounted = match checker.rules.recount {
            Some(recount) => recount.after >= Some((repository, digest)),
            None => true,
        };
        if !uniform.contains_key(&repository) {
            let name = query::repository_name(checker.view, repository)?;
            wanted = name.map(|name| checker.rules.rule_of(&name));
        }
        let common = uniform.entry(repository).or_insert(Some(link.rule));
        *common = common.filter(|rule| *rule == link.rule);
        if let Some(wanted) = wanted
            && is_recounted
        {
            let is_current = link.rule == wanted;
            let law =
                "a blob link is counted under a different placement rule than its repository has";
            checker.expect(is_current, law, key);
        }
        Ok(())
    })?;
    Ok(uniform)
}

fn blobs(checker: &mut Checker<'_>, uniform: &UniformRules) -> Result<(), ViewError> {
    checker.each_record::<BlobRecord>(Table::Blob, |checker, key, mut parts, blob| {
        let counts_none = matches!(&blob.rules[..], [only] if only.links == 0);
        let links = key::links_of(&parts.digest()?);
        checker.expect_first(links, MISCOUNTED, key, move |_, link| {
            Ok(link.is_some() || counts_none)
        })
    })?;
    // The links of a blob are adjacent in the index, so its count is complete when the next blob begins.
    let mut counting: Option<(Digest, BTreeMap<RuleId, u64>)> = None;
    checker.each(Table::LinkedBy, |checker, _, mut parts| {
        let (digest, repository) = (parts.digest()?, RepositoryId(parts.number()?));
        if let Some(complete) = counting.take_if(|(blob, _)| *blob != digest) {
            expect_counts(checker, complete)?;
        }
        let (_, counted) = counting.get_or_insert((digest, BTreeMap::new()));
        let rule = match uniform.get(&repository) {
            Some(Some(rule)) => Some(*rule),
            _ => checker
                .load::<LinkRecord>(&key::link(repository, &digest))?
                .map(|link| link.rule),
        };
        if let Some(rule) = rule {
            *counted.entry(rule).or_insert(0) += 1;
        }
        Ok(())
    })?;
    counting.map_or(Ok(()), |last| expect_counts(checker, last))
}

fn expect_counts(
    checker: &mut Checker<'_>,
    (digest, counted): (Digest, BTreeMap<RuleId, u64>),
) -> Result<(), ViewError> {
    let (key, counted) = (key::blob(&digest), Vec::from_iter(counted));
    checker.expect_record(key.clone(), MISCOUNTED, &key, move |blob: BlobRecord| {
        let stored = blob.rules.iter().map(|one| (one.rule, one.links));
        stored.eq(counted)
    })
}
