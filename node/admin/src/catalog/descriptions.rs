//! Descriptions of repositories.

use metadata::policy::Descriptions;
use metadata::query;
use metadata::resource;
use oci::RepositoryName;
use proto::resource::Description;

use super::{Catalog, unknown};
use crate::{Change, Principal, Result};

impl Catalog {
    /// Sets a repository's description, or removes it if `text` is empty. Requires the role `maintain`.
    #[crate::boxed]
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
