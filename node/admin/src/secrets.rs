//! Stored secrets that came with a restore.

use proto::admin::SealedSecrets;
use trust::ClusterSecret;

use crate::{Admin, Principal, Result};

/// The leader replaces token keys and ACME's secrets by itself.
fn given_by_operator(mut names: Vec<String>) -> Vec<String> {
    let prefixes = [
        mirror::cache::secret_name(""),
        mirror::sync::secret_name(""),
        webhook::secret_name(""),
        crate::backups::SECRET.to_owned(),
    ];
    names.retain(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
    names
}

impl Admin {
    /// Of those that an operator gave.
    pub fn unreadable_secrets(&self) -> Result<Vec<String>> {
        Ok(given_by_operator(self.access.vault().unreadable()?))
    }

    /// This node's secret, and the passwords that it opens. The CA is left to the caller.
    pub fn sealed_secrets(&self) -> Result<SealedSecrets> {
        Ok(SealedSecrets {
            key_ids: self.access.vault().key_ids(),
            names: given_by_operator(self.access.vault().readable()?),
            authority: String::new(),
        })
    }

    /// Whether the state holds a CA for clients, and this node can decrypt none.
    pub fn has_lost_authority(&self) -> Result<bool> {
        Ok(self.access.vault().has_lost(access::vault::AUTHORITIES)?)
    }

    /// Takes over those that the old cluster's secret opens, replaces the token keys, and returns the rest.
    #[crate::boxed]
    pub async fn adopt_secrets(
        &self,
        principal: &Principal,
        old: Option<&ClusterSecret>,
    ) -> Result<Vec<String>> {
        self.read(principal, |_| Ok(())).await?;
        if let Some(old) = old {
            // Clients trust the old CA, so it is better than one that was made meanwhile.
            // A new ACME order could hit the CA's rate limits.
            let mut names = self.access.vault().unreadable()?;
            let is_current = self.access.vault().can_adopt_authority(Some(old))?;
            names.retain(|name| {
                (is_current && name.starts_with(access::vault::AUTHORITIES))
                    || name.starts_with("acme-")
            });
            for name in names.into_iter().chain(self.unreadable_secrets()?) {
                self.access
                    .vault()
                    .adopt(&name, old, principal.name())
                    .await?;
            }
        }
        if self.access.token_obstacle().is_some() {
            self.ensure_token_keys().await?;
        }
        self.unreadable_secrets()
    }
}
