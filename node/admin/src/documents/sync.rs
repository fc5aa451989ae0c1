//! What a sync rule's pattern means for the repositories of this cluster.

use metadata::pattern::RepositoryPattern;
use metadata::query::{self, browse};
use metadata::view::{MetadataView, ViewError};
use oci::glob_matches;
use policy::Rules;
use proto::resource::SyncRule;

use crate::plan::hint;

/// A plan cannot know what the other registry has, only what the rule may do here.
pub(super) fn warning(
    view: &dyn MetadataView,
    rule: &SyncRule,
    pattern: &str,
) -> Result<Option<String>, ViewError> {
    let matching = |pattern: &str, limit| {
        let patterns = Vec::from_iter(RepositoryPattern::parse(pattern));
        query::matching_repositories(view, &patterns, None, limit)
    };
    if rule.is_push {
        let is_unmatched = matching(pattern, 1)?.is_empty();
        return Ok(
            is_unmatched.then(|| format!("covers no repository by {pattern}{}", hint(pattern)))
        );
    } else if rule.no_overwrite {
        return Ok(None);
    }
    let rest = pattern
        .strip_prefix(&format!("{}/", rule.strip_prefix))
        .unwrap_or(pattern);
    let local = format!("{}/{rest}", rule.add_prefix);
    let is_copied = |tag: &str| {
        rule.tags.is_empty() || rule.tags.iter().any(|wanted| glob_matches(wanted, tag))
    };
    for name in matching(local.trim_start_matches('/'), usize::MAX)? {
        if Rules::load(view, &name)?.can_refuse()
            && let Some((tag, _)) =
                browse::tags(view, &name, None, 1, is_copied)?.and_then(|mut page| page.0.pop())
        {
            return Ok(Some(format!(
                "may overwrite tags such as {name}:{tag} with images that the scan and signature rules refuse"
            )));
        }
    }
    Ok(None)
}
