//! The trait that a resource kind implements to be read from and written to documents.

use metadata::resource::{Invalid, Stored};
use metadata::view::{MetadataView, ViewError};
use serde_json::Value;

use super::fields::{Fields, Parsed};
use crate::teams::Delegated;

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
pub(super) trait Described: Delegated {
    const HANDLING: Handling = Handling::ApplyAndRemove;
    /// The fields whose removal [`Described::transition`] already warns about. They get no generic warning about
    /// dropped fields.
    const WARNS_OF: &[&str] = &[];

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

    fn write(name: &str, body: &Self::Body) -> Value;

    /// Normalizes a name to the form in which it is stored.
    fn name(text: &str) -> String {
        text.to_owned()
    }

    /// Returns a warning about a likely mistake that is only visible before parsing, such as a size without a unit.
    fn doubt(_: &Fields) -> Option<String> {
        None
    }

    /// Returns a warning about a new or changed resource, given the state after the change. The caller prefixes the
    /// text with the resource's kind and name.
    fn warning(
        _: &dyn MetadataView,
        _name: &str,
        _: &Self::Body,
    ) -> std::result::Result<Option<String>, ViewError> {
        Ok(None)
    }

    /// Returns a warning about the difference between the old and the new body, such as the loss of a protection. A
    /// body of `None` means that the resource does not exist.
    fn transition(
        _: &dyn MetadataView,
        _name: &str,
        _before: Option<&Self::Body>,
        _after: Option<&Self::Body>,
    ) -> std::result::Result<Option<String>, ViewError> {
        Ok(None)
    }

    /// Returns a warning about the consequences of deleting the resource `removed`, given the states before and after
    /// the deletion.
    fn leftover(
        _: [&dyn MetadataView; 2],
        _name: &str,
        _removed: &Self::Body,
    ) -> std::result::Result<Option<String>, ViewError> {
        Ok(None)
    }

    fn status(
        _: &dyn MetadataView,
        _: &Stored<Self::Body>,
    ) -> std::result::Result<String, ViewError> {
        Ok(String::new())
    }
}
