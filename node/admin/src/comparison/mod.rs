//! Derives a plan's warnings from the states before and after a change. See decision 80.
//!
//! The comparison asks four questions: who can log in (`logins`), who may do what (`permissions` and `reach`), what is
//! protected (`protection`), and what is delivered where (`delivery`). Every kind of resource must answer them through
//! [`Compared`], or be listed in [`WITHOUT_ENTRY`].

mod delivery;
mod logins;
mod patterns;
mod permissions;
mod protection;
mod reach;
mod sync;

use std::collections::BTreeSet;

use access::AccessOptions;
use metadata::command::ChangeResources;
use metadata::kinds::Declaration;
use metadata::resource::Kind;
use metadata::view::MetadataView;

pub(crate) use self::protection::overruled;
use crate::Result;
use crate::plan::{Planner, Warning, hints};
use crate::teams::Authority;

/// The audited resource kinds that cannot appear in documents, and therefore do not implement [`Compared`].
const WITHOUT_ENTRY: [&str; 22] = [
    // A removal refers to an account, and the `logins` module checks that account.
    "user-removal",
    // Secrets are compared by the operation that stores them, because a plan must not read the secrets of other
    // resources.
    "secret",
    // The nodes derive these from their configurations, and `documents::compare` compares them all the same.
    "shared-setting",
    // Each of these kinds is changed only by its own command, which has no plan and does nothing else.
    "auth",
    "audit-retention",
    "autopilot",
    "backup-schedule",
    "bucket",
    "maintenance",
    "retention-pause",
    "survival-goal",
    "upgrade-hold",
    // These kinds only describe or record something.
    "acme-challenge",
    "description",
    "readme",
    "logout",
    "lost-regions",
    "release",
    "scan-source",
    "snapshot-export",
    "snapshot-import",
    "storage-import",
];

/// Returns true if the kind needs no implementation of [`Compared`].
pub(crate) const fn is_answered_without_entry(kind: &Declaration) -> bool {
    let mut names: &[&str] = &WITHOUT_ENTRY;
    while let [name, others @ ..] = names {
        if name.eq_ignore_ascii_case(kind.name) {
            return true;
        }
        names = others;
    }
    kind.is_bookkeeping()
}

/// One field of a document's entry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Field {
    pub(crate) kind: &'static str,
    pub(crate) name: String,
    pub(crate) key: String,
}

/// Facts about the request that affect its warnings, but cannot be derived from the states before and after the change.
#[derive(Default)]
pub(crate) struct Intent {
    /// True if the change comes from a document given to `apply`. The document may be older than the cluster's state,
    /// so applying it can undo the effect of a more recent command without the document's author noticing.
    pub(crate) is_document: bool,
    /// The fields that a file empties on purpose, as with `allow = []`.
    pub(crate) cleared: BTreeSet<Field>,
    /// True if the request can replace whole resources, so that what it omits is lost.
    pub(crate) replaces: bool,
}

/// The states before and after a change, and the other inputs that its warnings depend on.
pub(crate) struct Comparison<'a> {
    /// The states before and after the change.
    pub(crate) states: [&'a dyn MetadataView; 2],
    /// The caller's authority, or `None` for a user who is neither an administrator nor an owner.
    pub(crate) authority: Option<&'a Authority>,
    pub(crate) intent: &'a Intent,
    /// True if the request names each change to a resource, as a command does. A file names none of them.
    pub(crate) is_named: bool,
    /// The login sources of this node.
    pub(crate) logins: &'a AccessOptions,
    pub(crate) now_ms: u64,
}

/// One resource, as it is either before or after the change.
pub(crate) struct Entry<'a, B> {
    comparison: &'a Comparison<'a>,
    view: &'a dyn MetadataView,
    name: &'a str,
    body: &'a B,
}

/// One resource that differs between the states before and after the change. If `before` or `after` is `None`, the
/// resource does not exist in that state.
pub(crate) struct Changed<'a, B> {
    comparison: &'a Comparison<'a>,
    name: &'a str,
    before: Option<&'a B>,
    after: Option<&'a B>,
}

impl<'a, B> Changed<'a, B> {
    /// Returns the old body if the resource is deleted.
    fn removed(&self) -> Option<&'a B> {
        self.before.filter(|_| self.after.is_none())
    }

    /// Classifies phrases about a weaker protection or wider access with [`Comparison::weakens`].
    fn weakens(&self, phrases: impl IntoIterator<Item = String>) -> Vec<Warning> {
        self.comparison.weakens(phrases)
    }

    /// Returns the old and the new body if the resource is replaced.
    fn replaced(&self) -> Option<(&'a B, &'a B)> {
        self.before.zip(self.after)
    }
}

/// Warning texts about a resource, without a subject. The caller prefixes each with the resource's kind and name.
pub(crate) type Phrases = Vec<String>;

/// Produces the warnings for one kind of resource. The methods have no default implementations, so that the author of a
/// new kind cannot forget its warnings.
pub(crate) trait Compared: Kind {
    /// Returns a phrase for each setting of the resource that cannot work in the given state. Each is a hint.
    fn faults(entry: &Entry<'_, Self::Body>) -> Result<Phrases>;

    /// Returns a phrase for each protection that the change weakens, and for each harmful side effect.
    fn losses(changed: &Changed<'_, Self::Body>) -> Result<Vec<Warning>>;
}

/// Implements [`Compared`] with empty `faults` and `losses`, for kinds that need no warnings of their own.
macro_rules! without_remarks {
    ($($kind:ty),+) => {$(
        impl $crate::comparison::Compared for $kind {
            fn faults(_: &$crate::comparison::Entry<'_, Self::Body>) -> $crate::Result<Vec<String>> {
                Ok(Vec::new())
            }

            fn losses(_: &$crate::comparison::Changed<'_, Self::Body>) -> $crate::Result<Vec<$crate::plan::Warning>> {
                Ok(Vec::new())
            }
        }
    )+};
}
use without_remarks;

/// The outcome of comparing one resource.
pub(crate) struct Remarks {
    pub(crate) warnings: Vec<Warning>,
    pub(crate) notes: Phrases,
}

impl Comparison<'_> {
    /// Classifies texts about a weaker protection or wider access. They are harm unless the request names the change.
    pub(crate) fn weakens(&self, texts: impl IntoIterator<Item = String>) -> Vec<Warning> {
        let classify = if self.is_named {
            Warning::Hint
        } else {
            Warning::Harm
        };
        texts.into_iter().map(classify).collect()
    }

    /// Returns the warnings and notes for one resource. If the resource already had a fault before the change, that
    /// fault is reported as a note instead of a warning. The change does not make the fault worse, and a warning would
    /// stop every later change under `--strict`.
    pub(crate) fn entry<K: Compared>(
        &self,
        name: &str,
        before: Option<&K::Body>,
        after: Option<&K::Body>,
    ) -> Result<Remarks> {
        let faults = |view, body: Option<&K::Body>| match body {
            Some(body) => K::faults(&Entry {
                comparison: self,
                view,
                name,
                body,
            }),
            None => Ok(Vec::new()),
        };
        let found = faults(self.states[1], after)?;
        let known = faults(self.states[0], before.filter(|_| !found.is_empty()))?;
        let (notes, new): (Phrases, Phrases) =
            found.into_iter().partition(|fault| known.contains(fault));
        let mut warnings = K::losses(&Changed {
            comparison: self,
            name,
            before,
            after,
        })?;
        warnings.extend(hints(new));
        Ok(Remarks { warnings, notes })
    }

    /// Adds warnings about the logins and permissions of the accounts that the change affects. These depend on several
    /// kinds of resource, so they cannot be compared one resource at a time.
    pub(crate) fn note_accounts(
        &self,
        change: &ChangeResources,
        planner: &mut Planner,
    ) -> Result<()> {
        planner.hint(permissions::shared_prefixes(self.states[1], change)?);
        if let Some(authority) = self.authority {
            reach::note_access(self, authority, change, planner)?;
        }
        planner.hint(permissions::unknown_subjects(self, change)?);
        planner.harm(protection::exempt_members(self.states, change)?);
        planner.warn(logins::compare(self, change)?);
        Ok(())
    }
}

/// Returns a warning phrase that names the fields (`keys`) that are lost when a resource is replaced. Returns `None` if
/// `keys` is empty.
pub(crate) fn loses(keys: &[&str]) -> Option<String> {
    (!keys.is_empty()).then(|| {
        format!(
            "loses its {}, because the new definition replaces all earlier settings",
            keys.join(" and ")
        )
    })
}

/// Returns the first item of `new` that `old` lacks.
fn first_added<'a, T: PartialEq>(old: &[T], new: &'a [T]) -> Option<&'a T> {
    new.iter().find(|item| !old.contains(item))
}
