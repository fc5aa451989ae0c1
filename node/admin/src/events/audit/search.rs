//! Interactive search of the audit log. Unlike the event feed's filter, it also matches the tags that an event
//! affected.

use std::collections::BTreeMap;

use metadata::event::{self, Event, TAG_UPDATE};
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{RepositoryName, Tag, glob_matches};

use super::{EventFilter, Summary, matches};

pub(super) struct Search<'f> {
    filter: &'f EventFilter,
    /// The deletions of the tag that is being searched for. Each entry maps the revision of a deletion to the digest
    /// that the tag pointed to before it. The map is empty unless the search is for a single tag.
    ///
    /// The deletions are read from the tag's history, because some delete events do not list their tags. This applies
    /// to events from before feature level 6, and to events that delete very many tags at once.
    deletes: BTreeMap<u64, String>,
    repository: &'f str,
    /// The repository and the start of the digest, if the search is for a digest. The repository may be empty.
    digest: Option<(&'f str, &'f str)>,
}

/// The number of digits that lists show of a digest. Fewer digits could be part of a name.
const SHOWN_DIGITS: usize = 12;

fn is_digest(text: &str) -> bool {
    (text.starts_with("sha") && text.contains(':'))
        || (text.len() >= SHOWN_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns true if `digest` begins with `start`, which may leave out the algorithm.
fn begins_with(digest: &str, start: &str) -> bool {
    digest.starts_with(start)
        || digest
            .split_once(':')
            .is_some_and(|(_, digits)| digits.starts_with(start))
}

impl<'f> Search<'f> {
    pub(super) fn new(
        view: &dyn MetadataView,
        filter: &'f EventFilter,
    ) -> Result<Search<'f>, ViewError> {
        // The web UI wraps the search text in `*` wildcards.
        let typed = filter.target.trim_matches('*');
        let (repository, tag) = typed.split_once(':').unwrap_or_default();
        let digest = typed.split_once('@').unwrap_or(("", typed));
        let mut deletes = BTreeMap::new();
        if let (Ok(name), Ok(tag)) = (RepositoryName::parse(repository), Tag::parse(tag)) {
            for pair in query::tag_history(view, &name, &tag, usize::MAX)?.windows(2) {
                if let (None, Some(lost)) = (pair[0].digest, pair[1].digest) {
                    deletes.insert(pair[0].index.0, lost.to_string());
                }
            }
        }
        Ok(Search {
            filter,
            deletes,
            repository,
            digest: Some(digest).filter(|(_, start)| is_digest(start)),
        })
    }

    pub(super) fn finds(&self, view: &dyn MetadataView, event: &Event) -> bool {
        if !self.filter.matches_origin(event) {
            return false;
        }
        let took_the_tag = self.took_the_tag(event);
        let deletes_tags =
            took_the_tag || (event.action == "manifest.delete" && !event.tags.is_empty());
        (took_the_tag || self.has_target(event))
            && (self.has_action(&event.action)
                || (deletes_tags && self.has_action("tag.delete"))
                || (self.wants_updates() && event::has_action(view, event, TAG_UPDATE)))
    }

    /// Returns false only if [`Search::finds`] rejects every event of a segment with this summary.
    pub(super) fn may_find(&self, summary: &Summary) -> bool {
        let (filter, actions) = (self.filter, || summary.actions.iter().map(|one| &**one));
        let has_refusal = actions().any(|action| action == event::SCAN_REFUSAL);
        let is_actor = |principal: &str| filter.matches_actor(principal, has_refusal);
        let may_delete_tags = |action| matches!(action, "manifest.delete" | "content.publish");
        // A summary cannot rule out a search for a tag or digest, because it lists neither. Nor can it rule out a
        // `block.*` event, whose target is a pattern.
        let may_have_target = filter.target.contains([':', '@'])
            || self.digest.is_some()
            || actions().any(|action| action.starts_with("block."))
            || summary
                .targets
                .iter()
                .any(|target| matches(&filter.target, target));
        summary.newest_unix_ms >= filter.since_unix_ms
            && filter
                .until_unix_ms
                .is_none_or(|until| summary.oldest_unix_ms < until)
            && !actions().all(|action| filter.hides_action(action))
            && summary
                .principals
                .iter()
                .any(|principal| is_actor(principal))
            && may_have_target
            && (self.wants_updates()
                || actions().any(|action| self.has_action(action))
                || (actions().any(may_delete_tags) && self.has_action("tag.delete")))
    }

    fn wants_updates(&self) -> bool {
        // The web UI wraps the search text in `*` wildcards.
        self.filter.action.trim_matches('*') == TAG_UPDATE
    }

    /// Returns true if `action` matches the filter. One part of an action is enough: `delete` matches `tag.delete`.
    fn has_action(&self, action: &str) -> bool {
        let wanted = &self.filter.action;
        // Also match the name of the CLI command, such as `manifest.block`, because people search for that name.
        let command = match action {
            "block.put" => "manifest.block",
            "block.delete" => "manifest.unblock",
            _ => "",
        };
        let is_part = |name: &str| name.split('.').any(|part| part == wanted);
        matches(wanted, action)
            || is_part(action)
            || wanted == command
            || (wanted == "unblock" && is_part(command))
    }

    fn has_target(&self, event: &Event) -> bool {
        let (wanted, target) = (&self.filter.target, &event.target);
        if matches(wanted, target) {
            return true;
        }
        let (name, digest) = self
            .digest
            .map_or(("", None), |(name, start)| (name, Some(start)));
        if event.action.starts_with("block.") {
            // The target of a `block.*` event consists of a repository pattern and the blocked digest.
            let (repositories, blocked) = metadata::policy::patterns(target);
            return match digest {
                Some(digest) => {
                    begins_with(blocked, digest)
                        && (name.is_empty() || glob_matches(repositories, name))
                }
                None => RepositoryName::parse(wanted).is_ok() && glob_matches(repositories, wanted),
            };
        }
        if name.is_empty() && digest.is_some_and(|digest| begins_with(&event.digest, digest)) {
            return true;
        }
        if wanted.contains('@') {
            return matches(wanted, &format!("{target}@{}", event.digest));
        }
        let has_tag = |tag: &String| matches(wanted, &format!("{target}:{tag}"));
        wanted.contains(':') && event.tags.iter().any(has_tag)
    }

    fn took_the_tag(&self, event: &Event) -> bool {
        self.deletes.get(&event.revision).is_some_and(|lost| {
            event.action == "content.publish"
                || (event.action == "manifest.delete"
                    && event.target == self.repository
                    && event.digest == *lost)
        })
    }
}
