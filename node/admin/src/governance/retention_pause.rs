//! Pauses scheduled retention after a restore, and resumes it on request.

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
    /// Pauses scheduled retention if any retention rules exist. Returns true if retention is now paused.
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
    /// Resumes the leader's scheduled retention runs.
    #[crate::boxed]
    pub async fn resume_retention(&self, principal: &Principal) -> Result<AccessChange> {
        let resume = self.admin.change(principal, |view| {
            let pause = resource::get::<Paused>(view, SINGLETON)?;
            Ok(Vec::from_iter(pause.as_ref().map(resource::delete_stored::<Paused>)).into())
        });
        resume.await.map(Into::into)
    }
}
