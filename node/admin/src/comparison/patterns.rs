//! Finds repository patterns that are syntactically valid, but can never match or are probably mistakes.

use metadata::pattern::RepositoryPattern;
use metadata::view::MetadataView;
use metadata::{query, resource};
use mirror::cache::{Upstreams, is_cached};

use super::Phrases;
use crate::{Result, plan};

/// Returns a warning phrase if the pattern matches no repository and looks like a mistake, such as `team` instead of
/// `team/*`. Returns `None` for a plausible pattern whose repositories do not exist yet.
pub(super) fn lacks_star(view: &dyn MetadataView, pattern: &str) -> Result<Option<String>> {
    let first = |text: &str| {
        let patterns = Vec::from_iter(RepositoryPattern::parse(text));
        query::matching_repositories(view, &patterns, None, 1)
    };
    let meant = if pattern.contains('*') {
        pattern.replace(".*", "*")
    } else {
        format!("{}/*", pattern.trim_end_matches('/'))
    };
    let is_mistaken = meant != pattern
        && first(pattern)?.is_empty()
        && (pattern.ends_with('/') || !first(&meant)?.is_empty());
    Ok(is_mistaken.then(|| format!("covers no repository by {pattern}{}", plan::hint(pattern))))
}

/// Returns a warning phrase if no valid repository name can match the pattern, whatever is pushed later.
pub(super) fn impossible(pattern: &str) -> Option<String> {
    let example = pattern.replace('*', "x");
    oci::RepositoryName::parse(&example).is_err().then(|| {
        format!("has the pattern {pattern}, which can never match a valid repository name")
    })
}

/// Returns a warning phrase for each pattern that looks like a mistake or can never match.
pub(super) fn faults<'p>(
    view: &dyn MetadataView,
    patterns: impl IntoIterator<Item = &'p str>,
) -> Result<Phrases> {
    let mut phrases = Vec::new();
    for pattern in patterns {
        phrases.extend(lacks_star(view, pattern)?.or_else(|| impossible(pattern)));
    }
    Ok(phrases)
}

/// Returns a warning phrase if every repository that the pattern can match is a pull-through cache, which takes no
/// pushes.
pub(super) fn only_caches(view: &dyn MetadataView, pattern: &str) -> Result<Option<String>> {
    let Some((upstream, _)) = pattern.split_once('/') else {
        return Ok(None);
    };
    if resource::get::<Upstreams>(view, upstream)?.is_none() {
        return Ok(None);
    }
    // Repositories that existed before the upstream stay local.
    let patterns = Vec::from_iter(RepositoryPattern::parse(pattern));
    for name in query::matching_repositories(view, &patterns, None, usize::MAX)? {
        if !is_cached(view, &name)? {
            return Ok(None);
        }
    }
    Ok(Some(format!(
        "cannot push to {pattern}, because that is a cache of the upstream {upstream}"
    )))
}
