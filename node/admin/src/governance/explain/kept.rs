//! Explains what protects an image from deletion, omitting the names of rules that the caller may not see.

use metadata::imageset::ImageSets;
use metadata::keep::{Deleter, Reason, Reasons};
use metadata::view::MetadataView;
use metadata::{query, resource};
use mirror::selection::{self, History, Image};
use oci::{Digest, RepositoryName, Tag};
use policy::retention::{self, Outlook};
use proto::admin::{ImageExplanation, KeepReason};

use super::Question;
use crate::{Governance, Principal, Result};

/// The maximum number of reasons of each type in one explanation.
const REASONS_MAX: usize = 20;

impl Question {
    /// Returns true if the caller owns the repository, and may therefore see all rules that apply to it.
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

    /// Returns the kind of a reason, and the name of the tag, manifest, rule or image set that the reason refers to.
    /// The name is empty if the caller may not see it.
    fn identify(&self, view: &dyn MetadataView, reason: &Reason) -> Result<(&'static str, String)> {
        Ok(match reason {
            Reason::Tag(tag) => ("tag", tag.to_string()),
            Reason::Index(index) => ("index", index.to_string()),
            Reason::Subject(subject) => ("subject", subject.to_string()),
            Reason::EarlierImage(tag) => ("cached-tag", tag.to_string()),
            // Every caller may see the name of an immutability rule, because the error for a refused push includes that
            // name too.
            Reason::Immutable { rule, .. } => ("immutable", rule.clone()),
            Reason::Set { name, .. } if self.may_see_set(view, name)? => ("imageset", name.clone()),
            Reason::Set { .. } => ("imageset", String::new()),
            Reason::Retention { rule, .. } if self.may_see_rules() => ("retention", rule.clone()),
            Reason::Retention { .. } => ("retention", String::new()),
        })
    }

    /// Describes one reason why the image is kept. `kept_tag` is the tag that is protected, or `None` if the reason
    /// protects the manifest.
    fn describe(
        &self,
        view: &dyn MetadataView,
        reason: &Reason,
        kept_tag: Option<&Tag>,
    ) -> Result<KeepReason> {
        let (kind, name) = self.identify(view, reason)?;
        let what = match (reason, kept_tag) {
            (
                Reason::Set {
                    is_attached: true, ..
                },
                _,
            ) => "the image that this artifact is attached to".to_owned(),
            (_, Some(tag)) => format!("the tag {tag}"),
            (_, None) => "this manifest".to_owned(),
        };
        let side = |by_owner: &bool| {
            if *by_owner {
                "an owner's"
            } else {
                "an administrator's"
            }
        };
        let mut text = match reason {
            Reason::Tag(_) => format!("the tag {name} points to this manifest"),
            Reason::Index(_) => format!("this manifest is part of the index {name}"),
            Reason::Subject(_) => format!("this manifest is attached to the image {name}"),
            Reason::EarlierImage(_) => format!(
                "the cache serves this image for the tag {name} during an outage of the upstream, \
                 because the tag's current image is not fully cached"
            ),
            Reason::Immutable { tag, .. } => {
                format!("the rule '{name}' makes the tag {tag} immutable")
            }
            Reason::Set { by_owner, .. } if name.is_empty() => {
                format!("{} image set keeps {what}", side(by_owner))
            }
            Reason::Set { .. } => format!("the image set {name} keeps {what}"),
            Reason::Retention { by_owner, .. } if name.is_empty() => {
                format!("{} retention rule keeps {what} for now", side(by_owner))
            }
            Reason::Retention { .. } => {
                format!("the retention rule '{name}' keeps {what} ({reason})")
            }
        };
        let yields = matches!(
            reason,
            Reason::Immutable { by_owner: true, .. } | Reason::Set { by_owner: true, .. }
        );
        if yields {
            text += ", but an administrator's retention rule can override this protection";
        }
        let stopped = Deleter::ALL
            .into_iter()
            .filter(|deleter| reason.holds_against(*deleter));
        Ok(KeepReason {
            kind: kind.to_owned(),
            name,
            keeps_tag: kept_tag.is_some() && kept_tag == self.reference.tag(),
            text,
            stops: stopped.map(|deleter| deleter.name().to_owned()).collect(),
        })
    }

    fn expiries(
        &self,
        view: &dyn MetadataView,
        tags: Vec<(Tag, String)>,
        manifest: Option<&str>,
    ) -> Result<Vec<String>> {
        let is_paused = resource::get::<retention::Paused>(view, resource::SINGLETON)?.is_some();
        let run = if is_paused {
            "retention is paused, but once it is resumed, its next run"
        } else {
            "the next retention run"
        };
        let sentence = |what: String, why: &str| {
            if self.may_see_rules() {
                format!("{run} will delete {what}: {why}")
            } else {
                format!("{run} will delete {what}")
            }
        };
        let tags = first(tags, |(tag, _)| Some(tag) == self.reference.tag());
        let tags = tags
            .into_iter()
            .map(|(tag, why)| sentence(format!("the tag {tag}"), &why));
        Ok(tags
            .chain(manifest.map(|why| sentence("the manifest".to_owned(), why)))
            .collect())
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
        // Predicting the next retention run reads the whole repository, which is too expensive to offer to anonymous
        // clients.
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
        if question.caller.authorize().is_ok() {
            reply.reasons.extend(selections(view, question)?);
        }
        reply.deletions = question.expiries(view, outlook.expired, outlook.deleted)?;
        if !of_manifest
            .iter()
            .any(|reason| reason.stops(Deleter::Collection))
        {
            reply.deletions.extend(self.collection(view, name, digest)?);
        }
        Ok(())
    }

    /// Returns a sentence that says when garbage collection will delete an unreferenced manifest, or `None` if it will
    /// not.
    fn collection(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        digest: Digest,
    ) -> Result<Option<String>> {
        let due = query::manifest(view, name, &digest)?.and_then(|record| {
            let lifetime_ms = self
                .registry
                .untagged_lifetime_ms(name, record.lost_subject)?;
            Some(record.unneeded_since?.plus_ms(lifetime_ms))
        });
        let (now, _) = query::time(view)?;
        let is_paused = query::gc(view)?.paused.is_some();
        Ok(due.map(|due| {
            if is_paused {
                return "garbage collection is paused, and will delete this untagged manifest \
                        once it is resumed and the manifest is old enough"
                    .to_owned();
            }
            let minutes = due.0.saturating_sub(now.0).div_ceil(60_000);
            let left = input::duration_in_words(minutes.saturating_mul(60_000));
            format!("garbage collection will delete this untagged manifest in {left}")
        }))
    }
}

/// Returns a reason for each import pattern and sync rule that selects the image. As long as one import or sync rule
/// selects an image, no other import or sync rule prunes that image.
fn selections(view: &dyn MetadataView, question: &Question) -> Result<Vec<KeepReason>> {
    let Some(image) = Image::find(view, &question.name, question.reference.clone())? else {
        return Ok(Vec::new());
    };
    let reason = |name: String| KeepReason {
        kind: "selection".to_owned(),
        keeps_tag: question.reference.tag().is_some(),
        text: format!(
            "{} includes this image, so other imports and sync rules will not prune it",
            selection::describe(&name)
        ),
        stops: vec![Deleter::Pruning.name().to_owned()],
        name,
    };
    let selectors = image.selectors(&History::load(view)?)?;
    Ok(selectors
        .into_iter()
        .take(REASONS_MAX)
        .map(reason)
        .collect())
}

/// Truncates `items` to `REASONS_MAX`, since a manifest may have any number of tags. The requested tag is moved to the
/// front so that it is always shown.
fn first<T>(mut items: Vec<T>, is_asked: impl Fn(&T) -> bool) -> Vec<T> {
    items.sort_by_key(|item| !is_asked(item));
    items.truncate(REASONS_MAX);
    items
}
