//! What a copy of a data directory must stop before it stands on its own.

use metadata::resource::{self, SINGLETON};
use mirror::sync;

use crate::{Admin, Principal, Result, backups};

impl Admin {
    /// Pauses the sync rules and stops the backup schedule, whose destinations belong to the original.
    pub async fn detach_copy(&self, principal: &Principal) -> Result<()> {
        let change = self.change(principal, |view| {
            let rules = resource::list::<sync::Progress>(view, "", None, usize::MAX)?;
            let mut commands = Vec::from_iter(
                rules
                    .iter()
                    .map(|rule| resource::delete::<sync::Progress>(&rule.name, None)),
            );
            if let Some(mut progress) = backups::status(view)?.progress {
                progress.is_copy = true;
                commands.push(resource::put::<backups::Progress>(
                    SINGLETON, progress, None,
                )?);
            }
            Ok(commands.into())
        });
        change.await.map(drop)
    }
}
