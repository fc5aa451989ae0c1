//! Warnings about the effect of a sync rule's patterns on this cluster's repositories.

use metadata::pattern::RepositoryPattern;
use metadata::query::{self, browse};
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, glob_matches};
use policy::Rules;
use proto::resource::SyncRule;

use super::patterns;
use crate::Result;
use crate::plan::hint;

/// Returns a warning if a push rule's pattern matches nothing, or if a pull rule may overwrite tags that are subject to
/// scan or signature rules. Only local state is checked, because planning does not contact the remote registry.
pub(super) fn warning(
    view: &dyn MetadataView,
    rule: &SyncRule,
    pattern: &str,
) -> Result<Option<String>> {
    let matching = |pattern: &str| {
        let patterns = Vec::from_iter(RepositoryPattern::parse(pattern));
        query::matching_repositories(view, &patterns, None, usize::MAX)
    };
    let is_copied = |tag: &str| {
        rule.tags.is_empty() || rule.tags.iter().any(|wanted| glob_matches(wanted, tag))
    };
    let first_tag = |name: &RepositoryName| {
        let page = browse::tags(view, name, None, 1, is_copied)?;
        Ok::<_, ViewError>(page.and_then(|mut page| page.0.pop()).map(|(tag, _)| tag))
    };
    if rule.is_push {
        let names = matching(pattern)?;
        if names.is_empty() {
            return Ok(Some(format!(
                "covers no repository by {pattern}{}",
                hint(pattern)
            )));
        }
        for name in &names {
            if rule.tags.is_empty() || first_tag(name)?.is_some() {
                return Ok(None);
            }
        }
        return Ok(Some(format!(
            "covers no tag of {pattern} by {}",
            rule.tags.join(", ")
        )));
    }
    let rest = pattern
        .strip_prefix(&format!("{}/", rule.strip_prefix))
        .unwrap_or(pattern);
    let local = format!("{}/{rest}", rule.add_prefix);
    let local = local.trim_start_matches('/');
    let unpushable = patterns::only_caches(view, local)?;
    if unpushable.is_some() || rule.no_overwrite {
        return Ok(unpushable);
    }
    for name in matching(local)? {
        let rules = Rules::load(view, &name)?;
        if (rules.require_signature() || rules.block_findings())
            && let Some(tag) = first_tag(&name)?
        {
            return Ok(Some(format!(
                "may overwrite tags such as {name}:{tag} with images that the scan and signature rules refuse"
            )));
        }
    }
    Ok(None)
}
