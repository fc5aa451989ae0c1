//! Keeps the values of a submitted form, so that the page can show them again after an error.

use http::StatusCode;

/// The fields of a submitted form, as pairs of name and value.
#[derive(Clone, Debug, Default)]
pub(super) struct Draft(pub(super) Vec<(String, String)>);

impl Draft {
    /// Parses a submitted form. Returns an empty draft for the remove and change buttons of a table row, whose fields
    /// must not end up in the page's main form.
    pub(super) fn of_body(body: &[u8]) -> Draft {
        let draft = Draft(form_urlencoded::parse(body).into_owned().collect());
        if draft.is("action", "remove") || draft.is("action", "change") {
            Draft::default()
        } else {
            draft
        }
    }

    pub(super) fn get(&self, key: &str) -> &str {
        self.0
            .iter()
            .find(|(name, _)| name == key)
            .map_or("", |(_, value)| value)
    }

    pub(super) fn is(&self, key: &str, value: impl ToString) -> bool {
        self.get(key) == value.to_string()
    }
}

/// A response extension that marks a failed form submission. The router then renders the form's page again, with this
/// message at the top.
#[derive(Clone)]
pub(super) struct Refused {
    pub(super) status: StatusCode,
    pub(super) message: String,
}
