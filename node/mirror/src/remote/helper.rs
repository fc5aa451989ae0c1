//! Docker's credential helper protocol, by which ECR, Artifact Registry and ACR hand out short-lived passwords.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use registry::content::{ContentError, Result};

const TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_MAX_BYTES: u64 = 64 << 10;

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Credentials {
    pub(super) username: String,
    pub(super) secret: String,
}

/// Runs `program get` for a registry's host.
pub(super) async fn get(program: &Path, host: &str) -> Result<Credentials> {
    let run = async {
        let mut command = Command::new(program);
        command
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let (mut child, mut output) = (command.spawn()?, Vec::new());
        if let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) {
            // Ignore write errors, because a helper that does not read its input may have exited already.
            drop(stdin.write_all(host.as_bytes()).await);
            drop(stdin);
            stdout
                .take(OUTPUT_MAX_BYTES)
                .read_to_end(&mut output)
                .await?;
        }
        Ok::<_, std::io::Error>((child.wait().await?, output))
    };
    // Never include the helper's output in an error, because it may contain a secret.
    let problem = match tokio::time::timeout(TIMEOUT, run).await {
        Ok(Ok((status, output))) if status.success() => match serde_json::from_slice(&output) {
            Ok(credentials) => return Ok(credentials),
            Err(_) => "it printed no credentials".to_owned(),
        },
        Ok(Ok((status, _))) => status.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "it timed out".to_owned(),
    };
    Err(ContentError::Unavailable(format!(
        "the credential helper for {host} failed: {problem}"
    )))
}
