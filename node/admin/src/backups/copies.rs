//! Pauses the background jobs that are unsafe on a node started from a copied data directory. The copy may run as a
//! separate cluster, or replace the original.

use metadata::command::Command;
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;
use mirror::sync;

use crate::{Admin, Principal, Result, backups};

fn pause_sync_rules(view: &dyn MetadataView) -> Result<Vec<Command>> {
    let rules = resource::list::<sync::Progress>(view, "", None, usize::MAX)?;
    let pause = |rule: &resource::Stored<_>| resource::delete::<sync::Progress>(&rule.name, None);
    Ok(rules.iter().map(pause).collect())
}

impl Admin {
    /// Pauses the sync rules and stops scheduled backups, so that a copied cluster does not write to the original
    /// cluster's destinations.
    #[crate::boxed]
    pub async fn detach_copy(&self, principal: &Principal) -> Result<()> {
        let change = self.change(principal, |view| {
            let mut commands = pause_sync_rules(view)?;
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

    /// Pauses sync rules, scheduled backups and retention, as a restore does. After the state was rolled back, these
    /// jobs could overwrite or delete newer data.
    #[crate::boxed]
    pub async fn pause_after_rollback(&self, principal: &Principal) -> Result<()> {
        let change = self.change(principal, |view| {
            let mut commands = pause_sync_rules(view)?;
            let progress = backups::status(view)?.progress;
            commands
                .extend(progress.map(|_| resource::delete::<backups::Progress>(SINGLETON, None)));
            Ok(commands.into())
        });
        change.await?;
        self.pause_retention(principal).await.map(drop)
    }
}
