//! The configuration of scheduled backups.

use proto::resource::BackupSchedule;
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::values;

/// The `[backup]` section of the configuration. A schedule stored with `clusterctl backup schedule set` overrides it.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupSection {
    /// The URL or directory of the backup store. If it is empty, no backups are scheduled.
    pub to: String,
    /// The time from the start of one backup to the start of the next.
    #[serde(deserialize_with = "values::period")]
    pub interval_ms: u64,
    /// The number of backups to keep. Older backups are deleted.
    pub keep: u64,
}

impl Default for BackupSection {
    fn default() -> Self {
        BackupSection {
            to: String::new(),
            interval_ms: 86_400_000,
            keep: 7,
        }
    }
}

impl BackupSection {
    /// Returns the configured backup schedule, or `None` if no backup store is set.
    pub fn schedule(&self) -> Option<BackupSchedule> {
        (!self.to.is_empty()).then(|| BackupSchedule {
            store: self.to.trim().to_owned(),
            interval_ms: self.interval_ms,
            keep: self.keep,
        })
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.schedule()
            .iter()
            .try_for_each(admin::backups::validate)
            .or_else(|error| invalid("backup", "to", error.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_in_the_stores_url_is_refused_and_not_repeated() {
        let section = BackupSection {
            to: "s3://KEY:SEC/RET@backups/a".to_owned(),
            ..BackupSection::default()
        };
        assert!(!section.check().unwrap_err().to_string().contains("SEC/"));
    }
}
