//! Implements `clusterctl snapshot keygen` and `clusterctl snapshot trust`, which create keys and manage the trusted
//! signing keys.

use std::io::Write as _;
use std::path::PathBuf;

use archive::Identities;
use clap::{Args, Subcommand};
use proto::admin::{DistrustKeyRequest, TrustKeyRequest};
use proto::calls;
use proto::resource::TrustedKey;
use serde_json::json;
use trust::signing::{PublicKey, SigningKey};

use super::refused;
use crate::client::{CommandError, Endpoints, request};
use crate::commands::access::{all, change};
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub(crate) struct Keygen {
    /// File for the private key. The public key goes to FILE.pub.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Create an age key for --decrypt-with and --recipient instead of a signing key.
    #[arg(long)]
    encryption: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Trust {
    /// Accept snapshots that are signed by a key.
    Add {
        /// A name for the key, shown in the audit log and in tag histories.
        name: String,
        /// The public key file (.pub).
        file: PathBuf,
        /// Repositories that snapshots signed by this key may write to, such as 'prod/*'. Default: all.
        #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
        repos: Vec<String>,
        /// If a trusted key already has this name, replace that key. It keeps its repository patterns unless you give
        /// --repos.
        #[arg(long)]
        replace: bool,
    },
    /// Stop accepting a key. Imported images stay. However, if only this key's snapshots kept an image from being
    /// pruned, that image can then be deleted.
    Remove {
        /// The key's name.
        name: String,
    },
    /// List the trusted keys.
    List,
}

pub(super) fn generate(format: Format, arguments: &Keygen) -> Result<(), CommandError> {
    let (private, public) = (&arguments.out, arguments.out.with_added_extension("pub"));
    if let Some(path) = [private, &public]
        .into_iter()
        .find(|path| path.symlink_metadata().is_ok())
    {
        return Err(refused(format!(
            "{} exists already; choose another name",
            path.display()
        )));
    }
    let (text, fingerprint) = if arguments.encryption {
        let (identity, recipient) = Identities::generate();
        trust::write_private(private, &identity).map_err(refused)?;
        (
            format!("{recipient}\n"),
            oci::Digest::of(oci::Algorithm::Sha256, recipient.as_bytes()).hex()[..32].to_owned(),
        )
    } else {
        let key = SigningKey::create(private).map_err(refused)?.public();
        (key.to_pem(), key.fingerprint())
    };
    let written = std::fs::File::create_new(&public).and_then(|mut file| {
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
    });
    written.map_err(|error| refused(format!("{}: {error}", public.display())))?;
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "private_key": private.to_string_lossy(), "public_key": public.to_string_lossy(), "fingerprint": fingerprint })
        ),
        Format::Table => println!(
            "wrote {} (keep it secret) and {}\nfingerprint: {fingerprint}",
            private.display(),
            public.display()
        ),
    }
    Ok(())
}

pub(super) async fn trust(
    endpoints: &Endpoints,
    format: Format,
    command: Trust,
) -> Result<(), CommandError> {
    match command {
        Trust::Add {
            name,
            file,
            repos,
            replace,
        } => {
            let key = PublicKey::load(&file).map_err(refused)?;
            let done = format!(
                "trusting {} with the fingerprint {}",
                output::printable(&name),
                key.fingerprint()
            );
            let key = Some(TrustedKey {
                public_key: key.0.to_vec().into(),
                repositories: repos,
            });
            change(
                endpoints,
                format,
                calls::snapshot::TRUST_KEY,
                request(TrustKeyRequest { name, key, replace }),
                &done,
            )
            .await?;
        }
        Trust::Remove { name } => {
            let done = format!("removed {}", output::printable(&name));
            change(
                endpoints,
                format,
                calls::snapshot::DISTRUST_KEY,
                request(DistrustKeyRequest { name }),
                &done,
            )
            .await?;
        }
        Trust::List => {
            let fingerprint = |key: &TrustedKey| {
                key.public_key[..]
                    .try_into()
                    .map(|bytes| PublicKey(bytes).fingerprint())
                    .unwrap_or_default()
            };
            output::list(
                format,
                &all::<TrustedKey>(endpoints, "trusted-key").await?,
                ["NAME", "FINGERPRINT", "REPOSITORIES"],
                |(name, key)| {
                    [
                        name.clone(),
                        fingerprint(key),
                        super::list::patterns(&key.repositories),
                    ]
                },
                |(name, key)| json!({ "name": name, "fingerprint": fingerprint(key), "repositories": key.repositories }),
            );
        }
    }
    Ok(())
}
