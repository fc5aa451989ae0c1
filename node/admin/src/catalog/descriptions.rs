//! Descriptions of repositories.

use metadata::feature_level::GUARDS_LEVEL;
use metadata::query;
use metadata::resource::{self, Invalid};
use oci::RepositoryName;
use proto::resource::Description;

use super::{Catalog, unknown};
use crate::{Change, Principal, Result};

const CHARS_MAX: usize = 500;

metadata::plain_kind! {
    /// By repository name.
    pub(crate) Descriptions(Description) = "description",
    const FEATURE_LEVEL: u32 = GUARDS_LEVEL;
    fn validate(name: &str, body: &Description) -> std::result::Result<(), Invalid> {
        RepositoryName::parse(name).map_err(|error| Invalid(error.to_string()))?;
        if body.text.chars().count() > CHARS_MAX || body.text.contains(char::is_control) {
            return Err(Invalid(format!("a description is one line of at most {CHARS_MAX} characters")));
        }
        Ok(())
    }
}

impl Catalog {
    /// Needs the role maintain. An empty text removes the description.
    pub async fn set_description(
        &self,
        principal: &Principal,
        name: &str,
        text: &str,
    ) -> Result<Change> {
        let (name, text) = (RepositoryName::parse(name)?, text.trim().to_owned());
        principal.require_restore(&name)?;
        self.admin
            .change_unchecked(principal, |view| {
                let stored = resource::get::<Descriptions>(view, name.as_str())?;
                let command = if text.is_empty() && stored.is_some() {
                    resource::delete::<Descriptions>(name.as_str(), None)
                } else if !query::repository_exists(view, &name)? {
                    return Err(unknown(&name));
                } else if text == stored.map(|stored| stored.body.text).unwrap_or_default() {
                    return Ok(Vec::new().into());
                } else {
                    resource::put::<Descriptions>(name.as_str(), Description { text }, None)?
                };
                Ok(vec![command].into())
            })
            .await
    }
}
