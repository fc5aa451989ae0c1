//! Rules of placement: every link is counted under one, and every blob counts its links by them.

use std::collections::{BTreeMap, BTreeSet};

use oci::Digest;

use super::Checker;
use crate::ids::{RepositoryId, RuleId};
use crate::key::{self, Reader, Table};
use crate::query;
use crate::record::{BlobRecord, LinkRecord};
use crate::scan;
use crate::view::ViewError;

pub(super) fn check(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    numbers(checker);
    links(checker)?;
    blobs(checker)
}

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

fn links(checker: &mut Checker<'_>) -> Result<(), ViewError> {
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
        if let Some(name) = query::repository_name(checker.view, repository)?
            && is_recounted
        {
            let is_current = link.rule == checker.rules.rule_of(&name);
            let law =
                "a blob link is counted under a different placement rule than its repository has";
            checker.expect(is_current, law, key);
        }
        Ok(())
    })
}

fn blobs(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<BlobRecord>(Table::Blob, |checker, key, mut parts, blob| {
        let digest = parts.digest()?;
        let mut counted = BTreeMap::new();
        for rule in rules_of_links(checker, &digest)? {
            *counted.entry(rule).or_insert(0) += 1;
        }
        let stored: Vec<(RuleId, u64)> =
            blob.rules.iter().map(|one| (one.rule, one.links)).collect();
        let holds = match counted.is_empty() {
            true => matches!(stored[..], [(_, 0)]),
            false => stored.into_iter().eq(counted),
        };
        checker.expect(
            holds,
            "a blob's stored number of links for each placement rule differs from a recount",
            key,
        );
        Ok(())
    })
}

fn rules_of_links(checker: &Checker<'_>, digest: &Digest) -> Result<Vec<RuleId>, ViewError> {
    let view = checker.view;
    scan::page(view, &key::links_of(digest), None, usize::MAX, |key, _| {
        let mut parts = Reader::new(Table::LinkedBy, key)?;
        let _digest = parts.digest()?;
        let link = key::link(RepositoryId(parts.number()?), digest);
        Ok(scan::load::<LinkRecord>(view, &link)?.map(|link| link.rule))
    })
}
