//! Decides whether a tag or a manifest is protected from deletion, and from which kinds of deletion. This module is
//! used by `apply`, by the jobs that delete images, by the dry runs of those jobs, and by plans. See decision 64.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::{ImmutableRule, SetKeep};

use crate::command::Command;
use crate::imageset::Keepers;
use crate::policy::{self, Immutables};
use crate::query::{self, browse};
use crate::resource::Stored;
use crate::view::{MetadataView, ViewError};

type Read<T> = Result<T, ViewError>;

/// The person or job that deletes a tag or a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deleter {
    /// A client or an operator who explicitly requests the delete.
    Person,
    /// An administrator's retention rule.
    AdminRetention,
    /// An owner's retention rule.
    OwnerRetention,
    /// A sync rule, an import or the scanner, when it deletes content that its source no longer has.
    Pruning,
    /// The pull-through cache, when it evicts images.
    Eviction,
    /// Garbage collection of untagged manifests.
    Collection,
}

impl Deleter {
    /// All variants.
    pub const ALL: [Deleter; 6] = [
        Deleter::Person,
        Deleter::AdminRetention,
        Deleter::OwnerRetention,
        Deleter::Pruning,
        Deleter::Eviction,
        Deleter::Collection,
    ];

    /// Returns the variant for an administrator's or an owner's retention rule.
    pub fn retention(is_administrators: bool) -> Deleter {
        if is_administrators {
            Deleter::AdminRetention
        } else {
            Deleter::OwnerRetention
        }
    }

    /// Returns the name that API responses use for this deleter.
    pub fn name(self) -> &'static str {
        match self {
            Deleter::Person => "person",
            Deleter::AdminRetention => "admin-retention",
            Deleter::OwnerRetention => "owner-retention",
            Deleter::Pruning => "pruning",
            Deleter::Eviction => "eviction",
            Deleter::Collection => "collection",
        }
    }

    /// Returns true if this deleter may delete a manifest that still has tags. The other deleters wait until the
    /// manifest and its parent indexes are untagged.
    fn deletes_tagged_manifests(self) -> bool {
        matches!(self, Deleter::Person | Deleter::Pruning | Deleter::Eviction)
    }
}

/// A reason why a tag or a manifest is not deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This tag points to the manifest.
    Tag(Tag),
    /// This index lists the manifest.
    Index(Digest),
    /// The manifest is a signature or another attachment of this subject, which exists or can be restored.
    Subject(Digest),
    /// An immutability rule covers the tag. For a manifest, the rule covers a tag that points to the manifest or to one
    /// of its parent indexes.
    Immutable {
        /// The name of the rule.
        rule: String,
        /// The tag that the rule covers.
        tag: Tag,
        /// True if a repository owner created the rule, rather than an administrator.
        by_owner: bool,
    },
    /// An image set lists the tag, the manifest or one of its parent indexes.
    Set {
        /// The name of the set.
        name: String,
        /// True if the set belongs to a team.
        by_owner: bool,
        /// True if the manifest is an attachment, and the set lists the image that it is attached to rather than the
        /// manifest itself.
        is_attached: bool,
    },
    /// The manifest is the newest complete image of this cached tag, so the cache serves it while the upstream is down.
    /// `apply` does not check this reason; the jobs that delete untagged images do.
    EarlierImage(Tag),
    /// A retention rule covers the image and has decided to keep it. This reason comes from the `policy` crate, which
    /// knows the ages of images.
    Retention {
        /// The name of the rule.
        rule: String,
        /// True if a repository owner created the rule, rather than an administrator.
        by_owner: bool,
        /// The condition of the rule that the image meets, such as "among the last 5".
        condition: String,
    },
}

impl Reason {
    /// Returns true if this reason prevents `deleter` from deleting the tag or manifest.
    pub fn stops(&self, deleter: Deleter) -> bool {
        use Deleter::{AdminRetention, Collection, Eviction, OwnerRetention, Person, Pruning};
        match (self, deleter) {
            // A tag only stops garbage collection. The other deleters can delete the tag too, unless the tag itself is
            // protected.
            (Reason::Tag(_), _) => deleter == Collection,
            (Reason::EarlierImage(_), _) => !matches!(deleter, Person | Pruning | Eviction),
            (Reason::Index(_), _) => !matches!(deleter, Person | Eviction),
            // Pruning must be able to delete a signature that the source has withdrawn.
            (Reason::Subject(_), _) => !matches!(deleter, Person | Pruning | Eviction),
            (
                Reason::Set {
                    is_attached: true, ..
                },
                _,
            ) => deleter == Eviction,
            (
                Reason::Immutable { by_owner, .. }
                | Reason::Set { by_owner, .. }
                | Reason::Retention { by_owner, .. },
                AdminRetention,
            ) => !by_owner,
            (Reason::Immutable { .. }, _) => true,
            (Reason::Set { .. }, _) => deleter != Person,
            (Reason::Retention { .. }, _) => deleter == OwnerRetention,
        }
    }

    /// Like [`Reason::stops`], for the decisions of today's jobs. Retention no longer overrides an owner's protection,
    /// but `apply` must still judge older log entries that did.
    pub fn holds_against(&self, deleter: Deleter) -> bool {
        let yields =
            deleter == Deleter::AdminRetention && !matches!(self, Reason::Retention { .. });
        self.stops(if yields {
            Deleter::OwnerRetention
        } else {
            deleter
        })
    }

    fn of_set(keep: &SetKeep, is_attached: bool) -> Reason {
        Reason::Set {
            name: keep.set.clone(),
            by_owner: keep.by_owner,
            is_attached,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Tag(tag) => write!(f, "tagged {tag}"),
            Reason::Index(index) => write!(f, "listed by the index {index}"),
            Reason::Subject(_) => f.write_str("belongs to an image"),
            Reason::Immutable { rule, .. } => write!(f, "immutable by the rule {rule}"),
            Reason::Set { name, .. } => write!(f, "in the image set {name}"),
            Reason::EarlierImage(tag) => write!(f, "the last whole image of the cached tag {tag}"),
            Reason::Retention { condition, .. } => f.write_str(condition),
        }
    }
}

/// Looks up why the tags and manifests of one repository must not be deleted.
///
/// A *protection* is an immutability rule or an image set. A tag, an index or a subject also keeps a manifest, but is
/// not a protection, because it can be deleted too. Each deleter therefore checks tags, indexes and subjects itself
/// while it deletes.
pub struct Reasons<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    immutable: Vec<Stored<ImmutableRule>>,
    sets: Keepers<'a>,
    /// The images that cached tags fall back to. The map is computed at most once, because computing it reads every
    /// tag.
    earlier_images: OnceCell<BTreeMap<Digest, Tag>>,
}

impl<'a> Reasons<'a> {
    /// Prepares the lookups for a repository. This takes only a few seeks, however many rules and sets there are.
    pub fn of(view: &'a dyn MetadataView, name: &'a RepositoryName) -> Read<Reasons<'a>> {
        Ok(Reasons {
            view,
            name,
            immutable: policy::matching::<Immutables>(view, name)?,
            sets: Keepers::of(view, name)?,
            earlier_images: OnceCell::new(),
        })
    }

    /// Ignores the given image set, for use while that set is being replaced.
    #[must_use]
    pub fn except_set(self, set: &'a str) -> Self {
        Reasons {
            sets: self.sets.except(set),
            ..self
        }
    }

    /// Returns true if an image set protects anything in this repository.
    pub fn has_sets(&self) -> bool {
        !self.sets.is_empty()
    }

    fn immutable<'t>(&'t self, tag: &'t Tag) -> impl Iterator<Item = Reason> + 't {
        policy::immutable_rules(&self.immutable, tag).map(|rule| Reason::Immutable {
            rule: rule.name.clone(),
            tag: tag.clone(),
            by_owner: rule.body.by_owner,
        })
    }

    /// Returns the image sets that list this tag or digest directly.
    pub fn sets_naming(&self, reference: &Reference) -> Read<Vec<Reason>> {
        let keeps = self.sets.naming(reference)?;
        Ok(keeps
            .iter()
            .map(|keep| Reason::of_set(keep, false))
            .collect())
    }

    /// Returns all immutability rules and image sets that protect a tag, whichever manifest it points to.
    pub fn of_tag(&self, tag: &Tag) -> Read<Vec<Reason>> {
        let keeps = self.sets.naming(tag)?;
        let sets = keeps.iter().map(|keep| Reason::of_set(keep, false));
        Ok(self.immutable(tag).chain(sets).collect())
    }

    /// Returns the first immutability rule or image set that prevents `deleter` from deleting the tag.
    pub fn protecting_tag(&self, tag: &Tag, deleter: Deleter) -> Read<Option<Reason>> {
        Ok(self
            .of_tag(tag)?
            .into_iter()
            .find(|reason| reason.stops(deleter)))
    }

    /// Returns the first immutability rule or image set that prevents `deleter` from deleting the manifest.
    pub fn protecting_manifest(&self, digest: Digest, deleter: Deleter) -> Read<Option<Reason>> {
        let by_tags = deleter.deletes_tagged_manifests();
        if by_tags && !self.immutable.is_empty() {
            let rule = find_tag_above(self.view, self.name, digest, |tag| {
                self.immutable(&tag).find(|reason| reason.stops(deleter))
            })?;
            if rule.is_some() {
                return Ok(rule);
            }
        }
        if deleter == Deleter::Person {
            return Ok(None);
        }
        let sets = self.sets.with_attachments(deleter == Deleter::Eviction);
        sets.search(digest, by_tags, |keep| {
            Some(Reason::of_set(keep, false)).filter(|reason| reason.stops(deleter))
        })
    }

    /// Returns an image set that would protect the manifest from `deleter` even if the manifest and its parent indexes
    /// had no tags.
    pub fn protecting_digest(&self, digest: Digest, deleter: Deleter) -> Read<Option<Reason>> {
        self.sets.search(digest, false, |keep| {
            Some(Reason::of_set(keep, false)).filter(|reason| reason.stops(deleter))
        })
    }

    /// Returns the reasons to keep a manifest, at most `limit` of each type. Retention rules are not included.
    pub fn of_manifest(&self, digest: Digest, limit: usize) -> Read<Vec<Reason>> {
        let (view, name) = (self.view, self.name);
        let mut immutable = Vec::new();
        if !self.immutable.is_empty() {
            find_tag_above(view, name, digest, |tag| {
                immutable.extend(self.immutable(&tag));
                (immutable.len() >= limit).then_some(())
            })?;
            immutable.truncate(limit);
        }
        let mut reasons = immutable;
        let mut sets = BTreeSet::new();
        for is_attached in [false, true] {
            let keepers = self.sets.with_attachments(is_attached);
            keepers.search(digest, true, |keep| {
                if sets.len() < limit && sets.insert(keep.set.clone()) {
                    reasons.push(Reason::of_set(keep, is_attached));
                }
                (sets.len() >= limit).then_some(())
            })?;
        }
        let tags = browse::tags_of(view, name, &digest, limit)?;
        let subject = query::manifest(view, name, &digest)?.and_then(|record| record.subject);
        let attached = tags.iter().filter_map(|tag| Some(tag.attachment()?.0));
        for subject in BTreeSet::from_iter(attached.chain(subject)) {
            reasons.extend(self.subject(subject)?);
        }
        if tags.is_empty() {
            reasons.extend(self.earlier_image(digest)?);
        }
        reasons.extend(tags.into_iter().map(Reason::Tag));
        let indexes = query::referencing(view, name, &digest, limit)?;
        reasons.extend(indexes.into_iter().map(Reason::Index));
        Ok(reasons)
    }

    /// Returns a reason to keep an image that a cached tag falls back to in an outage.
    pub fn earlier_image(&self, digest: Digest) -> Read<Option<Reason>> {
        let earlier = if let Some(known) = self.earlier_images.get() {
            known
        } else {
            let found = crate::cached::earlier_images(self.view, self.name)?;
            self.earlier_images.get_or_init(|| found)
        };
        Ok(earlier.get(&digest).cloned().map(Reason::EarlierImage))
    }

    /// Returns a reason to keep an attachment if its subject exists or can be restored. The attachment is kept for a
    /// deleted subject so that a restored image still has its signatures.
    pub fn subject(&self, subject: Digest) -> Read<Option<Reason>> {
        let found = query::references(self.view, self.name, &subject)?;
        Ok(found.map(|_| Reason::Subject(subject)))
    }
}

/// Calls `find` for each tag of a manifest and of its parent indexes, and returns the first `Some` result.
pub fn find_tag_above<T>(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
    mut find: impl FnMut(Tag) -> Option<T>,
) -> Read<Option<T>> {
    let mut pending = vec![digest];
    let mut seen = BTreeSet::new();
    while let Some(digest) = pending.pop() {
        if !seen.insert(digest) {
            continue;
        }
        let tags = browse::tags_of(view, name, &digest, usize::MAX)?;
        if let Some(found) = tags.into_iter().find_map(&mut find) {
            return Ok(Some(found));
        }
        pending.extend(query::referencing(view, name, &digest, usize::MAX)?);
    }
    Ok(None)
}

impl Command {
    /// Wraps the command to record which deleter caused it.
    #[must_use]
    pub fn caused_by(self, deleter: Deleter) -> Command {
        Command::Caused(deleter, Box::new(self))
    }

    pub(crate) fn cause(&self) -> Option<Deleter> {
        match self {
            Command::Caused(deleter, _) => Some(*deleter),
            Command::Authorized(_, command) => command.cause(),
            _ => None,
        }
    }
}
