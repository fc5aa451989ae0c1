//! Handles stored secrets after a restore, when they may still be encrypted with the old cluster's secret.

use proto::admin::SealedSecrets;
use trust::ClusterSecret;

use crate::{Admin, Principal, Result};

/// Filters a list of secret names, keeping only the secrets that an operator supplied. Token keys and ACME secrets are
/// left out, because the leader can regenerate them.
fn given_by_operator(mut names: Vec<String>) -> Vec<String> {
    let prefixes = [
        mirror::cache::secret_name(""),
        mirror::sync::secret_name(""),
        webhook::secret_name(""),
        crate::backups::SECRET.to_owned(),
        crate::settings::SECRETS.to_owned(),
    ];
    names.retain(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
    // A node reports the secrets of its own configuration again.
    let reported = format!("{}node/", crate::settings::SECRETS);
    names.retain(|name| !name.starts_with(&reported));
    names
}

impl Admin {
    /// Returns the names of the operator-supplied secrets that this node cannot decrypt.
    pub fn unreadable_secrets(&self) -> Result<Vec<String>> {
        Ok(given_by_operator(self.access.vault().unreadable()?))
    }

    /// Returns the IDs of this node's encryption keys and the names of the operator-supplied secrets that they decrypt.
    /// The caller fills in `authority`.
    pub fn sealed_secrets(&self) -> Result<SealedSecrets> {
        Ok(SealedSecrets {
            key_ids: self.access.vault().key_ids(),
            names: given_by_operator(self.access.vault().readable()?),
            authority: String::new(),
        })
    }

    /// Returns true if the state contains a CA for client connections, but this node cannot decrypt any such CA.
    pub fn has_lost_authority(&self) -> Result<bool> {
        Ok(self.access.vault().has_lost(access::vault::AUTHORITIES)?)
    }

    /// Re-encrypts the operator-supplied secrets, CAs and ACME secrets that the old cluster's secret can decrypt, and
    /// replaces unusable token keys. Returns the names of the operator-supplied secrets that are still unreadable.
    #[crate::boxed]
    pub async fn adopt_secrets(
        &self,
        principal: &Principal,
        old: Option<&ClusterSecret>,
    ) -> Result<Vec<String>> {
        self.read(principal, |_| Ok(())).await?;
        if let Some(old) = old {
            // Prefer the old CA to one that was generated since the restore, because clients already trust it. Keep the
            // ACME secrets too, because ordering a new certificate could hit the provider's rate limits.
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
