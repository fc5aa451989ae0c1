//! The reasons that keep an image, as far as the caller may know them.

use std::time::Duration;

use metadata::imageset::ImageSets;
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::view::MetadataView;
use metadata::{query, resource};
use oci::{Digest, Tag};
use policy::retention::{self, Outlook};
use proto::admin::{ImageExplanation, KeepReason};

use super::Question;
use crate::{Governance, Principal, Result};

/// Of each type.
const REASONS_MAX: usize = 20;

impl Question {
    /// Owners see every rule that covers one of their repositories.
    fn may_see_rules(&self) -> bool {
        let authority = self.caller.authority();
        authority.is_ok_and(|authority| authority.owns(self.name.as_str()))
    }

    fn may_see_set(&self, view: &dyn MetadataView, name: &str) -> Result<bool> {
        let Ok(authority) = self.caller.authority() else {
            return Ok(false);
        };
        Ok(authority.is_admin()
            || resource::get::<ImageSets>(view, name)?
                .is_some_and(|set| authority.sees::<ImageSets>(&set)))
    }

    /// `kept_tag` is the tag that a retention rule keeps.
    fn describe(
        &self,
        view: &dyn MetadataView,
        reason: &Reason,
        kept_tag: Option<&Tag>,
    ) -> Result<KeepReason> {
        let side = |by_owner: bool| {
            if by_owner {
                "an owner's"
            } else {
                "an administrator's"
            }
        };
        let (kind, name, text) = match reason {
            Reason::Tag(tag) => (
                "tag",
                tag.to_string(),
                format!("the tag {tag} points to it"),
            ),
            Reason::Index(index) => (
                "index",
                index.to_string(),
                format!("the index {index} lists it"),
            ),
            Reason::Subject(subject) => (
                "subject",
                subject.to_string(),
                format!("it is attached to {subject}"),
            ),
            // A refused push names the rule too.
            Reason::Immutable { rule, tag, .. } => (
                "immutable",
                rule.clone(),
                format!("the rule {rule} makes the tag {tag} immutable"),
            ),
            Reason::Set {
                name,
                by_owner,
                is_attached,
            } => {
                let what = if *is_attached {
                    "the image that it is attached to"
                } else {
                    "it"
                };
                if self.may_see_set(view, name)? {
                    (
                        "imageset",
                        name.clone(),
                        format!("the image set {name} keeps {what}"),
                    )
                } else {
                    (
                        "imageset",
                        String::new(),
                        format!("{} image set keeps {what}", side(*by_owner)),
                    )
                }
            }
            Reason::Retention {
                rule,
                by_owner,
                condition,
            } => {
                let what = kept_tag.map_or("it".to_owned(), |tag| format!("the tag {tag}"));
                if self.may_see_rules() {
                    (
                        "retention",
                        rule.clone(),
                        format!("the retention rule {rule} keeps {what}: {condition}"),
                    )
                } else {
                    (
                        "retention",
                        String::new(),
                        format!("{} retention rule keeps {what} for now", side(*by_owner)),
                    )
                }
            }
        };
        let stopped = Deleter::ALL
            .into_iter()
            .filter(|deleter| reason.stops(*deleter));
        Ok(KeepReason {
            kind: kind.to_owned(),
            name,
            keeps_tag: kept_tag.is_some() && kept_tag == self.reference.tag(),
            text,
            stops: stopped.map(|deleter| deleter.name().to_owned()).collect(),
        })
    }
}

impl Governance {
    pub(super) fn note_reasons(
        &self,
        view: &dyn MetadataView,
        question: &Question,
        digest: Digest,
        reply: &mut ImageExplanation,
    ) -> Result<()> {
        let name = &question.name;
        let reasons = Reasons::of(view, name)?;
        let tag = question.reference.tag();
        let mut of_tag = tag
            .map(|tag| reasons.of_tag(tag))
            .transpose()?
            .unwrap_or_default();
        of_tag.dedup();
        of_tag.truncate(REASONS_MAX);
        for reason in &of_tag {
            reply.reasons.push(question.describe(view, reason, tag)?);
        }
        // It reads the whole repository, which a client without a login must not cause.
        let outlook = if question.caller.is_known() || matches!(question.caller, Principal::Anybody)
        {
            retention::outlook(view, name, digest, self.admin.now_ms())?
        } else {
            Outlook::default()
        };
        for (kept, reason) in first(outlook.kept, |(kept, _)| kept.as_ref() == tag) {
            reply
                .reasons
                .push(question.describe(view, &reason, kept.as_ref())?);
        }
        let of_manifest = reasons.of_manifest(digest, REASONS_MAX)?;
        for reason in of_manifest.iter().filter(|reason| !of_tag.contains(reason)) {
            reply.reasons.push(question.describe(view, reason, None)?);
        }
        let because = |why: &str| {
            if question.may_see_rules() {
                format!(": {why}")
            } else {
                String::new()
            }
        };
        for (tag, why) in first(outlook.expired, |(expired, _)| Some(expired) == tag) {
            reply.deletions.push(format!(
                "the next retention run deletes the tag {tag}{}",
                because(&why)
            ));
        }
        if let Some(why) = outlook.deleted {
            reply.deletions.push(format!(
                "the next retention run deletes the manifest{}",
                because(why)
            ));
        }
        if let Some(record) = query::manifest(view, name, &digest)?
            && let Some(since) = record.unneeded_since
            && let Some(lifetime_ms) = self
                .registry
                .untagged_lifetime_ms(name, record.lost_subject)
            && !of_manifest
                .iter()
                .any(|reason| reason.stops(Deleter::Collection))
        {
            let left_ms = since
                .plus_ms(lifetime_ms)
                .0
                .saturating_sub(query::time(view)?.0.0);
            let left =
                humantime::format_duration(Duration::from_secs(left_ms.div_ceil(60_000) * 60));
            reply.deletions.push(format!(
                "garbage collection deletes the untagged manifest in {left}"
            ));
        }
        Ok(())
    }
}

/// A manifest may have any number of tags. The one that was asked about is always shown.
fn first<T>(mut items: Vec<T>, is_asked: impl Fn(&T) -> bool) -> Vec<T> {
    items.sort_by_key(|item| !is_asked(item));
    items.truncate(REASONS_MAX);
    items
}
