//! Keeps stored passwords through a restore with a new cluster secret.

use std::path::PathBuf;

use proto::admin::AdoptSecretsRequest;
use trust::ClusterSecret;

use crate::client::{self, CommandError, Endpoints};

#[derive(Debug, clap::Args)]
pub(crate) struct OldSecret {
    /// The old cluster's secret or encryption key, to keep the passwords of upstreams, sync rules and webhooks.
    #[arg(long, value_name = "FILE")]
    old_secret_file: Option<PathBuf>,
}

impl OldSecret {
    /// Before anything is restored.
    pub(crate) fn read(&self) -> Result<AdoptSecretsRequest, CommandError> {
        let secret = self
            .old_secret_file
            .as_deref()
            .map(ClusterSecret::load)
            .transpose();
        let secret = secret.map_err(|error| CommandError::Usage(error.to_string()))?;
        Ok(AdoptSecretsRequest {
            old_secret: secret.map(|secret| secret.to_text()).unwrap_or_default(),
        })
    }
}

/// Names the secrets that stay unreadable, and fails if the old secret should have opened them.
pub(crate) async fn adopt(
    endpoints: &Endpoints,
    request: AdoptSecretsRequest,
) -> Result<(), CommandError> {
    let is_given = !request.old_secret.is_empty();
    let names = match client::backup(endpoints)
        .await?
        .adopt_secrets(client::request(request))
        .await
    {
        Err(status) if status.code() == tonic::Code::Unimplemented && !is_given => return Ok(()),
        reply => reply?.into_inner().unreadable.join(", "),
    };
    if !names.is_empty() && is_given {
        return Err(CommandError::Refused(format!(
            "--old-secret-file does not decrypt the stored secrets {names}"
        )));
    } else if !names.is_empty() {
        eprintln!(
            "clusterctl: the stored secrets {names} cannot be decrypted; repeat this command with --old-secret-file, or set them again"
        );
    }
    Ok(())
}
