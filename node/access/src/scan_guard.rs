//! Prevents writes to the scanner's database through wildcard grants. That database decides what every scan finds.

use std::collections::HashMap;
use std::time::Duration;

use metadata::feature_level::{self, CLOSED_LEVEL};
use metadata::policy::{ScanSources, scan_databases};
use metadata::view::{MetadataView, ViewError};
use metadata::{log, resource};
use oci::RepositoryName;
use proto::resource::ScanSource;

use crate::{Access, AccessError, Role, Rule};

/// The end of the message that refuses a write under a wide grant.
pub const GUARDED: &str = "; this repository holds the scanner's database, so an administrator must grant that role on \
    its exact name, without a *";

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The repositories that hold a scanner's database, and the grants that let one caller write to them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanGuard {
    pub(crate) repositories: Vec<String>,
    /// The caller's highest role on each repository that an administrator's grant names exactly.
    named: HashMap<String, Role>,
    is_admin: bool,
}

impl ScanGuard {
    /// Loads the repositories that the members have recorded.
    pub(crate) fn load(view: &dyn MetadataView) -> Result<ScanGuard, ViewError> {
        Ok(ScanGuard {
            repositories: scan_databases(view)?,
            ..ScanGuard::default()
        })
    }

    /// Takes note of a grant that an administrator has made.
    pub(crate) fn note(&mut self, rule: &Rule) {
        self.is_admin |= rule.role == Role::Admin && rule.repositories.matches_all();
        let pattern = rule.repositories.as_str();
        if self.repositories.iter().any(|name| name == pattern) {
            let held = self.named.entry(pattern.to_owned()).or_insert(rule.role);
            *held = rule.role.max(*held);
        }
    }

    /// Returns the highest role that the caller may use on `repository`.
    pub(crate) fn ceiling(&self, repository: &RepositoryName) -> Role {
        let name = repository.as_str();
        if self.is_admin || !self.repositories.iter().any(|guarded| guarded == name) {
            return Role::Admin;
        }
        self.named.get(name).copied().unwrap_or(Role::Pull)
    }
}

impl Access {
    /// Records this node's `scan.database` in the replicated state, so that nodes without the setting guard the
    /// repository too.
    pub async fn record_scan_database(&self) -> Result<(), AccessError> {
        let name = self.log.node_id().to_string();
        let wanted = (self.options().scan_database.as_ref()).map(|repository| ScanSource {
            repository: repository.to_string(),
        });
        let is_due = log::read(&*self.log, |view| {
            let stored = resource::get::<ScanSources>(view, &name)?.map(|stored| stored.body);
            Ok(stored != wanted && feature_level::is_active(view, CLOSED_LEVEL)?)
        })?;
        if !is_due || !self.log.has_quorum() {
            return Ok(());
        }
        let command = match wanted {
            Some(source) => {
                resource::put::<ScanSources>(&name, source, None).map_err(AccessError::bad)?
            }
            None => resource::delete::<ScanSources>(&name, None),
        };
        let deadline = runtime::now() + WRITE_TIMEOUT;
        let outcome = self.log.propose(command, "", deadline).await?;
        Ok(self
            .log
            .wait_applied(outcome.index, deadline)
            .await
            .map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use proto::resource::AccessToken;

    use super::*;
    use crate::{Permissions, TokenLimit};

    const DATABASE: &str = "security/trivy-db";

    fn holder(role: &str, pattern: &str, by_owner: bool) -> Permissions {
        let mut held = Permissions::default();
        held.scan_guard.repositories.push(DATABASE.to_owned());
        held.grant(Rule::parse("robot:ci", role, pattern).unwrap(), by_owner);
        held
    }

    #[test]
    fn only_administrators_and_their_exact_grants_write_the_database() {
        let (database, other) = (
            RepositoryName::parse(DATABASE),
            RepositoryName::parse("security/other"),
        );
        let (database, other) = (database.unwrap(), other.unwrap());
        for (role, pattern, by_owner, expected) in [
            ("push", "*", false, Role::Pull),
            ("owner", "security/*", false, Role::Pull),
            ("admin", "security/*", false, Role::Pull),
            ("push", DATABASE, true, Role::Pull),
            ("push", DATABASE, false, Role::Push),
            ("admin", "*", false, Role::Admin),
        ] {
            let held = holder(role, pattern, by_owner);
            assert_eq!(held.role(&database), Some(expected), "{role} on {pattern}");
        }
        assert_eq!(holder("push", "*", false).role(&other), Some(Role::Push));
        let token = AccessToken {
            repositories: vec![DATABASE.to_owned()],
            ..AccessToken::default()
        };
        let narrowed = TokenLimit::of(&token)
            .unwrap()
            .unwrap()
            .apply(&holder("push", "*", false));
        assert_eq!(narrowed.role(&database), Some(Role::Pull));
    }
}
