//! The pause of scheduled retention after a restore.

use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;
use policy::retention::{Paused, Retentions};
use proto::admin::AccessChange;
use proto::resource::RetentionPause;

use crate::{Admin, Governance, Principal, Result};

pub(crate) fn is_paused(view: &dyn MetadataView) -> Result<bool> {
    Ok(resource::get::<Paused>(view, SINGLETON)?.is_some())
}

impl Admin {
    /// Pauses retention if it has rules, and returns whether it has.
    #[crate::boxed]
    pub async fn pause_retention(&self, principal: &Principal) -> Result<bool> {
        let pause = self.change(principal, |view| {
            let has_rules = !resource::list::<Retentions>(view, "", None, 1)?.is_empty();
            let put = resource::put::<Paused>(SINGLETON, RetentionPause {}, None)?;
            Ok(Vec::from_iter(has_rules.then_some(put)).into())
        });
        pause.await?;
        self.read(principal, is_paused).await
    }
}

impl Governance {
    /// Lets the leader apply the rules again.
    #[crate::boxed]
    pub async fn resume_retention(&self, principal: &Principal) -> Result<AccessChange> {
        let resume = self.admin.change(principal, |view| {
            let pause = resource::get::<Paused>(view, SINGLETON)?;
            Ok(Vec::from_iter(pause.as_ref().map(resource::delete_stored::<Paused>)).into())
        });
        resume.await.map(Into::into)
    }
}
