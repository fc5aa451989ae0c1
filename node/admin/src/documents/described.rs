//! The trait that a resource kind implements to be read from and written to documents.

use metadata::resource::{Invalid, Stored};
use metadata::view::{MetadataView, ViewError};
use serde_json::Value;

use super::fields::{Fields, Parsed};
use crate::comparison::Compared;
use crate::plan::Warning;
use crate::teams::{Authority, Delegated};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    /// The resource can only be listed. It contains a secret, so a dedicated command creates it.
    Show,
    /// Documents can create and update the resource. Only its dedicated command can remove it, because dependent data
    /// must be removed too.
    Apply,
    ApplyAndRemove,
    /// The cluster creates the resource itself. Operators can only list and remove it.
    Remove,
}

/// A resource kind that can be represented as an entry in a document.
pub(super) trait Described: Delegated + Compared {
    const HANDLING: Handling = Handling::ApplyAndRemove;
    /// The fields that get no generic warning when a replacement drops them. For these fields, [`Compared::losses`]
    /// decides whether a warning is needed.
    const WARNS_OF: &[&str] = &[];

    /// The fields that keep their stored values if a command omits them.
    const OPTIONS: &[&str] = &[];

    fn read(_: &mut Fields) -> Parsed<(String, Self::Body)> {
        Err(Invalid(if Self::HANDLING == Handling::Remove {
            format!("a {} can only be listed and removed", Self::NAME)
        } else {
            format!(
                "a {0} contains a secret, so it cannot be applied from a file; use `clusterctl \
                 {0}`",
                Self::NAME
            )
        }))
    }

    /// Returns the name of the resource that an entry describes. The entry may lack its [`Described::OPTIONS`].
    fn name_of(fields: &mut Fields) -> Parsed<String> {
        Self::read(fields).map(|(name, _)| name)
    }

    fn write(name: &str, body: &Self::Body) -> Value;

    /// Returns true if an owner's list includes the named resource, which somebody else manages.
    fn is_shown(_: &dyn MetadataView, _: &Authority, _name: &str) -> crate::Result<bool> {
        Ok(true)
    }

    /// Normalizes a name to the form in which it is stored.
    fn name(text: &str) -> String {
        text.to_owned()
    }

    /// Returns a warning about a likely mistake that is only visible before parsing, such as a size without a unit.
    fn doubt(_: &Fields) -> Option<Warning> {
        None
    }

    fn status(
        _: &dyn MetadataView,
        _: &Stored<Self::Body>,
    ) -> std::result::Result<String, ViewError> {
        Ok(String::new())
    }
}
