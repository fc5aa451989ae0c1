//! Runs the `clusterctl` beside this binary for scheduled backups.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use admin::Admin;
use admin::backups::Runner;
use tokio::process::Command;
use trust::LiveCredentials;

use crate::config::Config;

struct Clusterctl {
    program: PathBuf,
    endpoint: String,
    credentials: LiveCredentials,
    /// Holds this node's certificate and key for the command.
    identity: PathBuf,
}

/// The one beside this binary, or else on the path.
pub(crate) fn clusterctl() -> PathBuf {
    let beside = std::env::current_exe().map(|own| own.with_file_name("clusterctl"));
    beside
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| "clusterctl".into())
}

pub(crate) fn start(config: &Config, admin: &Admin, credentials: &LiveCredentials) {
    let any = config
        .raw
        .grpc
        .listen
        .parse::<SocketAddr>()
        .ok()
        .filter(|address| address.ip().is_unspecified());
    let runner = Clusterctl {
        program: clusterctl(),
        endpoint: any.map_or_else(
            || config.raw.grpc.listen.clone(),
            |any| format!("{}:{}", Ipv4Addr::LOCALHOST, any.port()),
        ),
        credentials: credentials.clone(),
        identity: config.raw.node.data_dir.join("snapshots/backup-identity"),
    };
    drop(Removed(runner.identity.clone()));
    admin.start_backups(Arc::new(runner), config.raw.backup.schedule());
}

/// A file that is removed with this value.
struct Removed(PathBuf);

impl Drop for Removed {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.0));
    }
}

#[async_trait::async_trait]
impl Runner for Clusterctl {
    async fn run(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
    ) -> io::Result<serde_json::Value> {
        let (identity, credentials) = (Removed(self.identity.clone()), self.credentials.get());
        let identity = tokio::task::spawn_blocking(move || {
            credentials.save_bundle(&identity.0).map(|()| identity)
        })
        .await?
        .map_err(io::Error::other)?;
        let mut command = Command::new(&self.program);
        command
            .args([
                "--output",
                "json",
                "--endpoints",
                &self.endpoint,
                "--identity",
            ])
            .arg(&identity.0);
        command
            .arg("backup")
            .args(arguments)
            .envs(variables)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = command
            .output()
            .await
            .map_err(|error| io::Error::other(format!("{}: {error}", self.program.display())))?;
        if output.status.success() {
            return Ok(serde_json::from_slice(&output.stdout)?);
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let reason = said.rsplit_once("clusterctl: ").map_or_else(
            || output.status.to_string(),
            |(_, last)| last.trim().to_owned(),
        );
        Err(io::Error::other(format!(
            "backup {}: {reason:.500}",
            arguments.join(" ")
        )))
    }
}
