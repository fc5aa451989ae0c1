//! Detects likely typos in new grants. Such grants are valid, but would silently give no access.

use std::collections::BTreeSet;

use access::Subject;
use access::kinds::{Grants, Memberships};
use metadata::command::ChangeResources;
use metadata::pattern::RepositoryPattern;
use metadata::query;
use metadata::resource::{self, Kind as _};
use metadata::view::MetadataView;
use oci::RepositoryName;
use proto::resource::Grant;

use crate::Result;

/// The maximum number of patterns that are checked for typos. Each pattern is compared with every namespace.
const COMPARED_MAX: usize = 100;
/// The minimum length of a name that is checked for typos. Shorter names often differ by one letter on purpose.
const NAME_MIN_CHARS: usize = 4;

/// Returns warnings about likely typos in the grants that `change` adds. `view` must already include the change.
/// `has_foreign_groups` is true if LDAP or OIDC can supply groups that the cluster does not know.
pub(crate) fn in_grants(
    view: &dyn MetadataView,
    change: &ChangeResources,
    has_foreign_groups: bool,
) -> Result<Vec<String>> {
    let puts = change.puts.iter().filter(|put| put.kind == Grants::NAME);
    let names = BTreeSet::from_iter(puts.map(|put| put.name.as_str()));
    let mut new = Vec::new();
    for name in &names {
        new.extend(resource::get::<Grants>(view, name)?.map(|stored| stored.body));
    }
    // Skip owners' grants. They are always within a known namespace, and a suggestion could reveal other teams' names.
    let of_admins = new.iter().filter(|grant| !grant.by_owner);
    let mut warnings = mistyped(
        view,
        of_admins.map(|grant| grant.repositories.as_str()),
        &names,
    )?;
    if !has_foreign_groups {
        warnings.extend(empty_groups(view, &new)?);
    }
    Ok(warnings)
}

fn empty_groups(view: &dyn MetadataView, new: &[Grant]) -> Result<Vec<String>> {
    let group = |grant: &Grant| match Subject::parse(&grant.subject) {
        Ok(Subject::Group(name)) => Some(name.to_string()),
        _ => None,
    };
    let mut groups = BTreeSet::from_iter(new.iter().filter_map(group));
    if !groups.is_empty() {
        for membership in resource::list::<Memberships>(view, "", None, usize::MAX)? {
            groups.remove(&membership.body.group);
        }
    }
    let warn = |group| {
        format!(
            "group:{group} has no members; check its name, or add some with `clusterctl group add`"
        )
    };
    Ok(groups.into_iter().map(warn).collect())
}

/// Returns a warning for each pattern that matches no repository and looks like a typo, such as a misspelling of an
/// existing namespace. A pattern gets no warning just because it matches nothing yet. The grants named in `new_names`
/// are ignored when deciding which namespaces exist.
pub(crate) fn mistyped<'p>(
    view: &dyn MetadataView,
    patterns: impl Iterator<Item = &'p str>,
    new_names: &BTreeSet<&str>,
) -> Result<Vec<String>> {
    let matching = |text: &str, limit| {
        let patterns = Vec::from_iter(RepositoryPattern::parse(text));
        query::matching_repositories(view, &patterns, None, limit)
    };
    let mut unmatched = BTreeSet::new();
    for pattern in patterns {
        if unmatched.len() < COMPARED_MAX && matching(pattern, 1)?.is_empty() {
            unmatched.insert(pattern);
        }
    }
    if unmatched.is_empty() {
        return Ok(Vec::new());
    }
    let (mut known, repositories) = (BTreeSet::new(), matching("*", usize::MAX)?);
    let repositories = Vec::from_iter(repositories.iter().map(RepositoryName::as_str));
    for name in &repositories {
        known.extend(namespace(name).map(str::to_owned));
    }
    for stored in resource::list::<Grants>(view, "", None, usize::MAX)? {
        let is_old = !new_names.contains(stored.name.as_str());
        known.extend(
            namespace(&stored.body.repositories)
                .filter(|_| is_old)
                .map(str::to_owned),
        );
    }
    Ok(Vec::from_iter(unmatched.into_iter().filter_map(
        |pattern| {
            let advice =
                advice(pattern, &known).or_else(|| advice_on_name(pattern, &repositories))?;
            Some(format!("{pattern} matches no repository; {advice}"))
        },
    )))
}

fn namespace(name: &str) -> Option<&str> {
    let (first, _) = name.split_once('/')?;
    Some(first).filter(|first| !first.contains('*'))
}

fn advice(pattern: &str, known: &BTreeSet<String>) -> Option<String> {
    let first = namespace(pattern).filter(|first| !known.contains(*first))?;
    let rest = &pattern[first.len() + 1..];
    let is_host = first.starts_with("registry.")
        || (first.contains('.') && namespace(rest).is_some_and(|next| known.contains(next)));
    if is_host {
        return Some(format!(
            "if {first} is this registry, leave out the host: {rest}"
        ));
    }
    let meant = known.iter().find(|other| is_slip(first, other))?;
    Some(format!("you may mean {meant}/{rest}"))
}

/// Suggests a correction for a mistyped repository name. Swapped letters count as a typo, but a single different letter
/// does not, because real repositories often differ by one letter.
fn advice_on_name(pattern: &str, repositories: &[&str]) -> Option<String> {
    if pattern.starts_with('/') || pattern.contains("//") || pattern.ends_with("*/") {
        return Some("a name has no slash at either end, and no two in a row".to_owned());
    }
    let is_swapped = |name: &str| {
        name.len() == pattern.len()
            && strsim::osa_distance(name, pattern) == 1
            && strsim::levenshtein(name, pattern) == 2
            && name.replace(char::is_numeric, "0") != pattern.replace(char::is_numeric, "0")
    };
    let mut names = repositories.iter();
    let meant =
        names.find(|name| pattern.strip_suffix("/*") == Some(**name) || is_swapped(name))?;
    Some(format!("you may mean {meant}"))
}

/// Returns true if `typed` is `known` with one letter changed, missing, added or swapped. Differences in numbers or
/// short suffixes, as in `team1` or `team-b`, count as intentional.
fn is_slip(typed: &str, known: &str) -> bool {
    let stem = |name: &str| {
        let words = name.split(['-', '_', '.']).filter(|word| word.len() > 2);
        String::from_iter(words.flat_map(str::chars).filter(char::is_ascii_alphabetic))
    };
    typed.len().max(known.len()) >= NAME_MIN_CHARS
        && strsim::osa_distance(typed, known) == 1
        && stem(typed) != stem(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_or_a_host_gets_advice_and_a_new_team_does_not() {
        let known =
            BTreeSet::from(["shop", "team-a", "squad1", "ml", "docker.io"].map(String::from));
        for (pattern, end) in [
            ("shpo/*", "mean shop/*"),
            ("sho/api", "mean shop/api"),
            ("images.example.com/shop/*", "host: shop/*"),
            ("registry.example.com/new/*", "host: new/*"),
        ] {
            assert!(advice(pattern, &known).unwrap().ends_with(end), "{pattern}");
        }
        for pattern in [
            "shop/new",
            "team-b/*",
            "squad2/*",
            "squad10/*",
            "mq/*",
            "quay.io/*",
            "docker.io/shop/*",
            "sh*/a",
            "base",
        ] {
            assert_eq!(advice(pattern, &known), None, "{pattern}");
        }
    }

    #[test]
    fn a_stray_slash_or_swapped_letters_get_advice() {
        let names = ["team/web", "team/v12"];
        for pattern in ["/team/*", "team//*", "team/*/", "team/wbe", "team/web/*"] {
            assert!(advice_on_name(pattern, &names).is_some(), "{pattern}");
        }
        for pattern in ["team/wet", "team/v21", "team/new/*"] {
            assert_eq!(advice_on_name(pattern, &names), None, "{pattern}");
        }
    }
}
