//! The options that say how to reach another registry.

use std::path::{Path, PathBuf};

use clap::Args;
use proto::resource::RemoteEndpoint;

use crate::client::CommandError;
use crate::small_files::{read_certificates, read_text};

#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct Connection {
    /// The user name for logging in to the other registry.
    #[arg(long, requires = "password_stdin")]
    username: Option<String>,
    /// Read the user's password or token from standard input. It is stored encrypted.
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Log in with this credential helper, for ECR, Artifact Registry or ACR. It must be listed in the nodes'
    /// mirror.credential_helpers.
    #[arg(long, value_name = "NAME", conflicts_with = "username")]
    credential_helper: Option<String>,
    /// A PEM file with the other registry's CA.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// An HTTP proxy, instead of the nodes' HTTPS_PROXY. It is stored encrypted.
    /// This needs an operator's credentials.
    #[arg(
        long,
        value_name = "URL",
        default_value = "",
        hide_default_value = true
    )]
    pub(super) proxy: String,
}

impl Connection {
    pub(super) fn endpoint(&self, url: String) -> Result<RemoteEndpoint, CommandError> {
        Ok(RemoteEndpoint {
            url,
            username: self.username.clone().unwrap_or_default(),
            credential_helper: self.credential_helper.clone().unwrap_or_default(),
            ca_pem: read_certificates(self.ca_file.as_deref())?,
        })
    }

    pub(super) fn password(&self) -> Result<String, CommandError> {
        let text = read_text(self.password_stdin.then_some(Path::new("-")))?;
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }
}
