//! Descriptions of repositories.

use metadata::policy::Descriptions;
use metadata::query;
use metadata::resource::{self, Kind};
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
        let text = text.trim().to_owned();
        let body = (!text.is_empty()).then_some(Description { text });
        self.set_about::<Descriptions>(principal, name, body).await
    }

    /// Sets or removes a resource that is named after the repository which it describes.
    pub(super) async fn set_about<K: Kind<Body: PartialEq>>(
        &self,
        principal: &Principal,
        name: &str,
        body: Option<K::Body>,
    ) -> Result<Change> {
        let name = RepositoryName::parse(name)?;
        principal.require_restore(&name)?;
        self.admin
            .change_unchecked(principal, |view| {
                let stored = resource::get::<K>(view, name.as_str())?.map(|stored| stored.body);
                let command = match body {
                    None if stored.is_some() => resource::delete::<K>(name.as_str(), None),
                    _ if !query::repository_exists(view, &name)? => return Err(unknown(&name)),
                    Some(body) if stored.as_ref() != Some(&body) => {
                        resource::put::<K>(name.as_str(), body, None)?
                    }
                    _ => return Ok(Vec::new().into()),
                };
                Ok(vec![command].into())
            })
            .await
    }
}
