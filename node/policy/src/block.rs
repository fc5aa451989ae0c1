//! Checks pulls against the blocks, which [`mirror::block`] defines.

use std::sync::Arc;

use metadata::query;
pub use mirror::block::{Blocked, Blocks, PLATFORMS_MAX, covers};
use registry::content::{Result, optional};

use crate::{Policies, Pull};

impl Policies {
    /// Returns the current blocks. They are read again only after a resource has changed.
    pub fn blocked(&self) -> Result<Arc<Blocked>> {
        self.local.look(|view| self.gates.blocked.get(view))
    }

    /// Returns the reason why a block refuses a pull, or `None` if no block does.
    pub(crate) async fn block_refusal(&self, pull: &Pull<'_>) -> Result<Option<String>> {
        let (blocked, name) = (self.blocked()?, pull.repository);
        let (refusal, record) = self.local.look(|view| {
            let refusal = blocked.refusal(view, name, name, pull.digest)?;
            Ok((refusal, query::manifest(view, name, &pull.digest)?))
        })?;
        if refusal.is_some() || record.is_some() || pull.upstream.is_none() {
            return Ok(refusal);
        }
        // A pull-through cache may serve an index that it has not stored, so the state does not list its platforms.
        let manifest = optional(self.manifest(pull).await)?;
        let mut children = manifest.iter().flat_map(|manifest| manifest.manifests());
        Ok(children.find_map(|child| blocked.reason(name, pull.digest, child.digest)))
    }
}
