//! Predicts how the retention rules will affect a single image or repository.

use std::collections::HashSet;

use metadata::keep::{Reason, Reasons};
use metadata::resource::Stored;
use metadata::view::{MetadataView, ViewError};
use metadata::{policy, query};
use oci::{Digest, Reference, RepositoryName, Tag, glob_matches};
use proto::resource::RetentionRule;

use super::freed::freed;
use super::plan::{
    Retentions, YIELDING, decide, decide_among, deleter_of, is_deciding, untagged_rule,
};
use super::{UNTAGGED_REASON, times_of};

type Read<T> = Result<T, ViewError>;

/// The predicted effect of the next retention run on a manifest and its tags.
#[derive(Default)]
pub struct Outlook {
    /// The rules that keep the image, each with the tag that it keeps (`None` for an untagged image).
    pub kept: Vec<(Option<Tag>, Reason)>,
    /// The image's tags that the run will delete, each with the reason.
    pub expired: Vec<(Tag, String)>,
    /// The reason why the run will delete the manifest, or `None` if the manifest is kept.
    pub deleted: Option<&'static str>,
}

/// Predicts what the next retention run will do with one image. If the repository has a retention rule, this reads all of
/// its tags, because a tag's rank depends on the others.
pub fn outlook(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
    now_ms: u64,
) -> Read<Outlook> {
    // Only the image and the indexes above it need to be planned, because the image's deletion depends only on those
    // manifests and their tags.
    let mut above = HashSet::from([digest]);
    above.extend(query::indexes_above(view, name, [digest])?);
    let plan = decide_among(view, name, times_of(view, now_ms)?, Some(&above))?;
    let mut outlook = Outlook::default();
    let is_untagged = query::manifest(view, name, &digest)?
        .is_some_and(|record| record.unneeded_since.is_some() && record.subject.is_none());
    let keeps_a_tag = plan
        .decisions
        .iter()
        .any(|one| one.digest == digest && !one.is_deleted);
    if !keeps_a_tag && freed(view, name, &plan)?.manifests.contains(&digest) {
        outlook.deleted = Some(if is_untagged {
            UNTAGGED_REASON
        } else {
            "no remaining tag or index will reference the manifest"
        });
    } else if let Some(rule) = untagged_rule(&plan.rules).filter(|_| is_untagged)
        && Reasons::of(view, name)?
            .protecting_digest(digest, YIELDING)?
            .is_none()
    {
        let period = input::duration_in_words(rule.body.untagged_ms);
        let reason = Reason::Retention {
            rule: rule.name.clone(),
            by_owner: rule.body.by_owner,
            condition: format!(
                "the image is in use, or had a tag or was pulled within the last {period}"
            ),
        };
        outlook.kept.push((None, reason));
    }
    for one in plan
        .decisions
        .into_iter()
        .filter(|one| one.digest == digest)
    {
        match one.kept.map(|reason| *reason) {
            Some(reason @ Reason::Retention { .. }) => outlook.kept.push((Some(one.tag), reason)),
            None if one.is_deleted => outlook.expired.push((one.tag, one.reason)),
            _ => {}
        }
    }
    Ok(outlook)
}

/// The deletions that the next retention run will make in one repository.
pub struct NextRun {
    /// The tags and manifests that will be deleted.
    pub deleted: Vec<Reference>,
    /// True if an index will be deleted while one of its platform manifests is kept.
    pub leaves_platform: bool,
}

/// Predicts the next retention run in a repository. `view` may be a simulated state that contains unsaved rules.
pub fn next_run(view: &dyn MetadataView, name: &RepositoryName, now_ms: u64) -> Read<NextRun> {
    let plan = decide(view, name, times_of(view, now_ms)?)?;
    let freed = freed(view, name, &plan)?;
    let expired = plan.decisions.into_iter().filter(|one| one.is_deleted);
    let tags = expired.map(|one| Reference::Tag(one.tag));
    Ok(NextRun {
        deleted: tags
            .chain(freed.manifests.into_iter().map(Reference::Digest))
            .collect(),
        leaves_platform: !freed.unlisted.is_empty(),
    })
}

/// Returns the name of a rule that will delete the tag once it is old enough, even if it is still the newest tag.
pub fn expiring_rule(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<Option<String>> {
    let rules = policy::matching::<Retentions>(view, name)?;
    let deleter = deleter_of(&rules, tag);
    if rules
        .iter()
        .any(|rule| rule.body.keep_last > 0 && is_deciding(rule, tag, deleter))
    {
        return Ok(None);
    }
    Ok(threat(&rules, &Reasons::of(view, name)?, tag)?.map(|rule| rule.name.clone()))
}

/// Returns a rule that may eventually delete the tag. Returns `None` if no rule covers the tag, or if the tag is
/// protected, belongs to an attachment, or matches a rule's `keep_tags`.
fn threat<'r>(
    rules: &'r [Stored<RetentionRule>],
    reasons: &Reasons<'_>,
    tag: &Tag,
) -> Read<Option<&'r Stored<RetentionRule>>> {
    let deleter = deleter_of(rules, tag);
    let mut deciding = rules.iter().filter(|rule| is_deciding(rule, tag, deleter));
    let mut patterns = deciding.clone().flat_map(|rule| &rule.body.keep_tags);
    let is_safe = tag.attachment().is_some()
        || patterns.any(|pattern| glob_matches(pattern, tag.as_str()))
        || reasons.protecting_tag(tag, YIELDING)?.is_some();
    Ok(deciding.next().filter(|_| !is_safe))
}
