//! Turns maintenance mode on and off.

use metadata::maintenance::{self, Maintenance};
use metadata::resource::{self, SINGLETON};
use proto::admin::MaintenanceStatus;

use crate::{Admin, Change, Principal, Result};

impl Admin {
    /// Returns whether maintenance mode is on, and its message.
    #[crate::boxed]
    pub async fn maintenance(&self, principal: &Principal) -> Result<MaintenanceStatus> {
        principal.authorize_reading()?;
        let mode = self.read_unchecked(|view| Ok(maintenance::get(view)?));
        let mode = mode.await?;
        Ok(MaintenanceStatus {
            is_on: mode.is_some(),
            message: mode.unwrap_or_default().message,
        })
    }

    /// Returns the sentence to show while maintenance mode is on. It reads this node's state, and needs no quorum.
    pub fn maintenance_notice(&self) -> Result<Option<String>> {
        self.look(|view| Ok(maintenance::notice(view)?))
    }

    /// Turns maintenance mode on, or replaces its message. Without a `message`, the current one is kept.
    #[crate::boxed]
    pub async fn start_maintenance(
        &self,
        principal: &Principal,
        message: Option<&str>,
    ) -> Result<Change> {
        self.change(principal, |view| {
            let (current, message) = (maintenance::get(view)?, message.map(str::trim));
            let mut mode = current.clone().unwrap_or_default();
            mode.message = message.map_or(mode.message, str::to_owned);
            let is_new = current.as_ref() != Some(&mode);
            let put = resource::put::<Maintenance>(SINGLETON, mode, None)?;
            Ok(Vec::from_iter(is_new.then_some(put)).into())
        })
        .await
    }

    /// Turns maintenance mode off.
    #[crate::boxed]
    pub async fn end_maintenance(&self, principal: &Principal) -> Result<Change> {
        self.change(principal, |view| {
            let delete = |_| resource::delete::<Maintenance>(SINGLETON, None);
            Ok(Vec::from_iter(maintenance::get(view)?.map(delete)).into())
        })
        .await
    }
}
