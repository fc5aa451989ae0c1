//! What keeps a tag or a manifest, and from whom. `apply`, each deleter, their dry runs and the plans all ask here.
//! See decision 64.

use std::collections::BTreeSet;
use std::fmt;

use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::{ImmutableRule, SetKeep};

use crate::command::Command;
use crate::feature_level::{self, CAUSES_LEVEL};
use crate::imageset::Keepers;
use crate::policy::{self, Immutables};
use crate::query::{self, browse};
use crate::resource::Stored;
use crate::view::{MetadataView, ViewError};

type Read<T> = Result<T, ViewError>;

/// Who deletes a tag or a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deleter {
    /// A client or an operator, on request.
    Person,
    /// An administrator's retention rule.
    AdminRetention,
    /// An owner's retention rule.
    OwnerRetention,
    /// A sync rule, an import or the scanner, which removes what its source no longer has.
    Pruning,
    /// A pull-through cache that makes room.
    Eviction,
    /// Garbage collection of untagged manifests.
    Collection,
}

impl Deleter {
    /// Each of them.
    pub const ALL: [Deleter; 6] = [
        Deleter::Person,
        Deleter::AdminRetention,
        Deleter::OwnerRetention,
        Deleter::Pruning,
        Deleter::Eviction,
        Deleter::Collection,
    ];

    /// The retention rules of one side.
    pub fn retention(is_administrators: bool) -> Deleter {
        if is_administrators {
            Deleter::AdminRetention
        } else {
            Deleter::OwnerRetention
        }
    }

    /// Its name in replies.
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

    /// The others delete a manifest only after all tags above it have gone.
    fn deletes_tagged_manifests(self) -> bool {
        matches!(self, Deleter::Person | Deleter::Pruning | Deleter::Eviction)
    }
}

/// Why a tag or a manifest stays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This tag points to it.
    Tag(Tag),
    /// This index lists it.
    Index(Digest),
    /// It is a signature or another attachment of this manifest, which exists or can be restored.
    Subject(Digest),
    /// An immutability rule covers it, or a tag above it.
    Immutable {
        /// The name of the rule.
        rule: String,
        /// The tag that the rule covers.
        tag: Tag,
        /// An owner made the rule.
        by_owner: bool,
    },
    /// An image set names it, or an index above it.
    Set {
        /// The name of the set.
        name: String,
        /// The set belongs to a team.
        by_owner: bool,
        /// The set only names the image that this is attached to.
        is_attached: bool,
    },
    /// A retention rule covers it and keeps it. Only the crate `policy` knows the ages that decide this.
    Retention {
        /// The name of the rule.
        rule: String,
        /// An owner made the rule.
        by_owner: bool,
        /// Such as "among the last 5".
        condition: String,
    },
}

impl Reason {
    /// Whether `deleter` leaves it alone for as long as this reason holds.
    pub fn stops(&self, deleter: Deleter) -> bool {
        use Deleter::{AdminRetention, Collection, Eviction, OwnerRetention, Person, Pruning};
        match (self, deleter) {
            // The other deleters also delete tags, so the reasons of the tag decide.
            (Reason::Tag(_), _) => deleter == Collection,
            (Reason::Index(_), _) => !matches!(deleter, Person | Eviction),
            // Pruning must be able to withdraw a signature.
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
            Reason::Retention { condition, .. } => f.write_str(condition),
        }
    }
}

/// The reasons in one repository.
///
/// A *protection* is an immutability rule or an image set. A tag, an index or a subject only lasts until it is deleted itself,
/// so each deleter checks those in the order of its own deletes.
pub struct Reasons<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    immutable: Vec<Stored<ImmutableRule>>,
    sets: Keepers<'a>,
}

impl<'a> Reasons<'a> {
    /// Takes a few seeks, however many rules and sets there are.
    pub fn of(view: &'a dyn MetadataView, name: &'a RepositoryName) -> Read<Reasons<'a>> {
        Ok(Reasons {
            view,
            name,
            immutable: policy::matching::<Immutables>(view, name)?,
            sets: Keepers::of(view, name)?,
        })
    }

    /// Without a set that is being replaced.
    #[must_use]
    pub fn except_set(self, set: &'a str) -> Self {
        Reasons {
            sets: self.sets.except(set),
            ..self
        }
    }

    /// Whether an image set names anything here.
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

    /// The sets that name this very tag or digest.
    pub fn sets_naming(&self, reference: &Reference) -> Read<Vec<Reason>> {
        let keeps = self.sets.naming(reference)?;
        Ok(keeps
            .iter()
            .map(|keep| Reason::of_set(keep, false))
            .collect())
    }

    /// All protections of a tag, wherever it points.
    pub fn of_tag(&self, tag: &Tag) -> Read<Vec<Reason>> {
        let keeps = self.sets.naming(tag)?;
        let sets = keeps.iter().map(|keep| Reason::of_set(keep, false));
        Ok(self.immutable(tag).chain(sets).collect())
    }

    /// The first protection that keeps `deleter` from deleting a tag.
    pub fn protecting_tag(&self, tag: &Tag, deleter: Deleter) -> Read<Option<Reason>> {
        Ok(self
            .of_tag(tag)?
            .into_iter()
            .find(|reason| reason.stops(deleter)))
    }

    /// The first protection that keeps `deleter` from deleting a manifest.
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

    /// The set that keeps a manifest from `deleter` after the tags above it have gone.
    pub fn protecting_digest(&self, digest: Digest, deleter: Deleter) -> Read<Option<Reason>> {
        self.sets.search(digest, false, |keep| {
            Some(Reason::of_set(keep, false)).filter(|reason| reason.stops(deleter))
        })
    }

    /// The reasons of a manifest, but for those of retention rules: at most `limit` of each type.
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
        reasons.extend(tags.into_iter().map(Reason::Tag));
        let indexes = query::referencing(view, name, &digest, limit)?;
        reasons.extend(indexes.into_iter().map(Reason::Index));
        Ok(reasons)
    }

    /// The reason of an attachment. While its image can be restored, so must its signature be.
    pub fn subject(&self, subject: Digest) -> Read<Option<Reason>> {
        let found = query::references(self.view, self.name, &subject)?;
        Ok(found.map(|_| Reason::Subject(subject)))
    }
}

/// The first result of `find` for the tags of a manifest and of the indexes above it.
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
    /// The same command with the cause of its deletes, once every node understands that.
    pub fn caused_by(self, deleter: Deleter, view: &dyn MetadataView) -> Read<Command> {
        Ok(if feature_level::is_active(view, CAUSES_LEVEL)? {
            Command::Caused(deleter, Box::new(self))
        } else {
            self
        })
    }

    pub(crate) fn cause(&self) -> Option<Deleter> {
        match self {
            Command::Caused(deleter, _) => Some(*deleter),
            Command::Authorized(_, command) => command.cause(),
            _ => None,
        }
    }
}
