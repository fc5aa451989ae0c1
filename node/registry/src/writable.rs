//! The switches that refuse clients' writes: `registry.read_only`, `registry.deletes_enabled` and maintenance mode.

use std::sync::Arc;

use metadata::feature_level::{self, FLOOR};
use metadata::maintenance;

use crate::{Caller, Permit, Registry, RegistryError, Result};

impl Registry {
    /// Returns true if `registry.read_only` is set on this node. Maintenance mode does not count, because it is temporary.
    pub fn is_always_read_only(&self) -> bool {
        self.options.get().read_only
    }

    /// Fails if this node is read-only, or if maintenance mode is on.
    pub fn require_writable(&self) -> Result<()> {
        match self.look(maintenance::notice)?.value {
            Some(notice) => Err(RegistryError::Maintenance(notice)),
            None if self.options.get().read_only => Err(RegistryError::ReadOnly),
            None => Ok(()),
        }
    }

    /// Like [`Registry::require_writable`], but leaves maintenance mode to the node that forwarded an upload. Only that
    /// node knows whether the blob comes from a client, or from the cache or a sync rule.
    pub(crate) fn require_upload_writable(&self, caller: &Caller) -> Result<()> {
        if caller.is_forwarded && !self.options.get().read_only {
            return Ok(());
        }
        self.require_writable()
    }

    /// Like [`Registry::require_writable`], but also fails if clients may not delete.
    pub fn require_deletes(&self) -> Result<()> {
        self.require_writable()?;
        if self.options.get().deletes_enabled {
            Ok(())
        } else {
            Err(RegistryError::DeletesDisabled)
        }
    }

    /// Returns a copy of `caller` whose write commits only if maintenance mode is still off. Otherwise a slow request, or
    /// one through a node that lags, could change a tag after `maintenance on` has returned.
    pub(crate) fn while_writable(self: &Arc<Self>, caller: &Caller) -> Result<Caller> {
        let mut caller = caller.clone();
        // A write with a permit is proposed as `Command::Authorized`, which needs the level `FLOOR`. Below that level, add
        // no permit, so that deletes still work.
        if self
            .look(|view| feature_level::is_active(view, FLOOR))?
            .value
        {
            let registry = self.clone();
            let check = move || registry.require_writable();
            caller.permit = Some(Permit::after(caller.permit.take(), check));
        }
        Ok(caller)
    }
}
