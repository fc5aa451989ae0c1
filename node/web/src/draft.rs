//! The input of a form, which a page shows again after an error.

use http::StatusCode;

/// Fields by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Draft(pub(super) Vec<(String, String)>);

impl Draft {
    /// Empty for the buttons of a row: their fields are not the form's.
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

/// The extension of a response to a form that failed. Its page is rendered again, with this on top.
#[derive(Clone)]
pub(super) struct Refused {
    pub(super) status: StatusCode,
    pub(super) message: String,
}
