//! Recovers stored secrets, such as passwords, when a backup is restored into a cluster with a different cluster
//! secret.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::{AdoptSecretsRequest, AuthorityRequest};
use trust::ClusterSecret;

use crate::client::{self, CommandError, Endpoints};
use crate::small_files::read_text;

#[derive(Debug, clap::Args)]
pub(crate) struct OldSecret {
    /// The old cluster's secret or encryption key. It is needed to decrypt the CA that clients trust, and the passwords
    /// of upstreams, sync rules and webhooks. Pass - to read it from standard input.
    #[arg(long, value_name = "FILE")]
    old_secret_file: Option<PathBuf>,
    /// Do not recover the stored secrets. Used by `argosy init --restore`, which recovers them itself.
    #[arg(long, hide = true)]
    skip_secrets: bool,
    /// The secret from `--old-secret-file`. It is cached because that file may be a pipe, which can be read only once.
    #[arg(skip)]
    loaded: OnceLock<ClusterSecret>,
}

impl OldSecret {
    pub(crate) fn is_for_init(&self) -> bool {
        self.skip_secrets
    }

    /// Loads the secret from `--old-secret-file`. Returns `None` if the flag was not given.
    pub(crate) fn load(&self) -> Result<Option<ClusterSecret>, CommandError> {
        let Some(file) = self.old_secret_file.as_deref() else {
            return Ok(None);
        };
        if let Some(secret) = self.loaded.get() {
            return Ok(Some(secret.clone()));
        }
        let secret = if file == Path::new("-") {
            ClusterSecret::parse(&read_text(Some(file))?)
                .map_err(|error| format!("standard input: {error}"))
        } else {
            ClusterSecret::load(file).map_err(|error| error.to_string())
        };
        let secret = secret.map_err(CommandError::Usage)?;
        Ok(Some(self.loaded.get_or_init(|| secret).clone()))
    }

    /// Returns the earlier secret files that `certs rotate` saved in the directory of `--old-secret-file`, each with
    /// its key IDs.
    pub(crate) fn earlier(&self) -> Vec<(PathBuf, Vec<String>)> {
        let file = self.old_secret_file.as_ref();
        let file = file.and_then(|file| std::path::absolute(file).ok());
        let entries = file.and_then(|file| file.parent()?.read_dir().ok());
        let paths = entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|one| one.path());
        let is_kept = |path: &PathBuf| {
            let extension = path.extension().unwrap_or_default();
            extension.as_encoded_bytes().starts_with(b"old-") && path.is_file()
        };
        let with_ids = |path: PathBuf| {
            let ids = ClusterSecret::load(&path).ok()?.key_ids();
            Some((path, ids))
        };
        paths.filter(is_kept).filter_map(with_ids).collect()
    }

    /// Builds the request that recovers the stored secrets, or returns `None` with `--skip-secrets`. Call this before
    /// restoring anything, so that a bad file fails early.
    pub(crate) fn read(&self) -> Result<Option<AdoptSecretsRequest>, CommandError> {
        let secret = self.load()?;
        Ok((!self.skip_secrets).then(|| AdoptSecretsRequest {
            old_secret: secret.map(|secret| secret.to_text()).unwrap_or_default(),
        }))
    }
}

/// Asks the cluster to recover the stored secrets with the old cluster secret. If a stored secret cannot be decrypted,
/// this function fails when `--old-secret-file` was given, and only warns otherwise. An unreadable CA is handled by
/// `replace_authority` instead.
pub(crate) async fn adopt(
    endpoints: &Endpoints,
    request: Option<AdoptSecretsRequest>,
) -> Result<(), CommandError> {
    let Some(request) = request else {
        return Ok(());
    };
    let is_given = !request.old_secret.is_empty();
    let mut client = client::backup(endpoints).await?;
    let reply = client
        .adopt_secrets(client::request(request))
        .await?
        .into_inner();
    if reply.lost_authority {
        replace_authority(endpoints).await?;
    }
    let names = reply.unreadable.join(", ");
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

/// Warns that the restored CA cannot be decrypted. If nodes issue their own TLS certificates, also creates a new CA,
/// because they cannot serve clients without one. The old CA remains stored.
async fn replace_authority(endpoints: &Endpoints) -> Result<(), CommandError> {
    eprintln!(
        "clusterctl: warning: the CA that clients trust cannot be decrypted. To recover the CA, \
         repeat this command with --old-secret-file. Pass the secret that the cluster had when \
         the backup was made"
    );
    if !client::status(endpoints).await?.tls_hosts().is_empty() {
        let request = client::request(AuthorityRequest {
            rotate: true,
            overlap_ms: 0,
        });
        EnrollmentClient::new(endpoints.channel().await?)
            .authority(request)
            .await?;
        eprintln!(
            "clusterctl: until the old CA is recovered, the nodes serve clients with TLS certificates from a \
             new CA; print the new CA with `{}`",
            endpoints.command("certs ca")
        );
    }
    Ok(())
}
