//! Determines which repositories and tags a sync rule matches, and their names at the destination.

use oci::{RepositoryName, Tag, glob_matches};
use proto::resource::SyncRule;

pub(crate) fn wants(rule: &SyncRule, repository: &str) -> bool {
    rule.repositories
        .iter()
        .any(|pattern| glob_matches(pattern, repository))
}

pub(crate) fn wants_tag(rule: &SyncRule, tag: &str) -> bool {
    rule.tags.is_empty() || rule.tags.iter().any(|pattern| glob_matches(pattern, tag))
}

/// Returns true if the rule lists the tag by its exact name, rather than matching it with a pattern.
pub(crate) fn names_tag(rule: &SyncRule, tag: &str) -> bool {
    rule.tags.iter().any(|named| named == tag)
}

/// Returns the destination name for the source repository `from`. The result is not validated.
pub(crate) fn destination(rule: &SyncRule, from: &RepositoryName) -> String {
    let stripped = from
        .as_str()
        .strip_prefix(&format!("{}/", rule.strip_prefix))
        .unwrap_or(from.as_str());
    format!("{}/{stripped}", rule.add_prefix)
        .trim_start_matches('/')
        .to_owned()
}

/// Returns the source repositories that the rule copies to `name`. There can be two: one whose name has `strip_prefix`,
/// and one whose name does not.
pub(crate) fn sources(rule: &SyncRule, name: &RepositoryName) -> Vec<RepositoryName> {
    let rest = name
        .as_str()
        .strip_prefix(&format!("{}/", rule.add_prefix))
        .unwrap_or(name.as_str());
    [rest.to_owned(), format!("{}/{rest}", rule.strip_prefix)]
        .into_iter()
        .flat_map(|text| RepositoryName::parse(&text))
        .filter(|from| wants(rule, from.as_str()) && destination(rule, from) == name.as_str())
        .collect()
}

/// Returns true if `rule` pulls into this cluster and its patterns cover this repository and tag.
pub(crate) fn pulls(rule: &SyncRule, name: &RepositoryName, tag: Option<&Tag>) -> bool {
    !rule.is_push
        && !sources(rule, name).is_empty()
        && tag.is_none_or(|tag| wants_tag(rule, tag.as_str()))
}
