//! Stored secrets that came with a restore.

use trust::ClusterSecret;

use crate::{Admin, Principal, Result};

impl Admin {
    /// Those that an operator gave. The leader replaces token keys and ACME's secrets by itself.
    pub fn unreadable_secrets(&self) -> Result<Vec<String>> {
        let prefixes = [
            mirror::cache::secret_name(""),
            mirror::sync::secret_name(""),
            webhook::secret_name(""),
            crate::backups::SECRET.to_owned(),
        ];
        let mut names = self.access.vault().unreadable()?;
        names.retain(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
        Ok(names)
    }

    /// Takes over those that the old cluster's secret opens, and returns the rest.
    pub async fn adopt_secrets(
        &self,
        principal: &Principal,
        old: Option<&ClusterSecret>,
    ) -> Result<Vec<String>> {
        self.read(principal, |_| Ok(())).await?;
        if let Some(old) = old {
            // Clients trust the old CA, so it is better than the one that the leader has made meanwhile.
            let mut names = self.access.vault().unreadable()?;
            names.retain(|name| name.starts_with(access::vault::AUTHORITIES));
            for name in names.into_iter().chain(self.unreadable_secrets()?) {
                self.access
                    .vault()
                    .adopt(&name, old, principal.name())
                    .await?;
            }
        }
        self.unreadable_secrets()
    }
}
