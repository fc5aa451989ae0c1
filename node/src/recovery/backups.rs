//! Makes scheduled backups by running `clusterctl` as a child process.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::Arc;

use admin::Admin;
use admin::backups::Runner;
use proto::status::{BACKLOG_VARIABLE, BYTES_LEFT};
use runtime::Live;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::{Mutex, OwnedMutexGuard};
use trust::LiveCredentials;

use crate::config::Config;
use crate::host::sandbox;

struct Clusterctl {
    program: PathBuf,
    endpoint: String,
    credentials: LiveCredentials,
    /// The temporary file that passes this node's certificate and key to `clusterctl`. It is locked because a cancelled
    /// run may still be using it when the next run starts.
    identity: Arc<Mutex<PathBuf>>,
}

/// Returns the path of `clusterctl` in this binary's directory. If it is not there, returns the bare name for a lookup
/// in `PATH`.
pub(crate) fn clusterctl() -> PathBuf {
    let beside = std::env::current_exe().map(|own| own.with_file_name("clusterctl"));
    beside
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| "clusterctl".into())
}

/// Starts the scheduled backups. `loopback` is the gRPC server's additional address, if it has one.
pub(crate) fn start(
    live: &Live<Config>,
    loopback: Option<SocketAddr>,
    admin: &Admin,
    credentials: &LiveCredentials,
) {
    let config = live.get();
    let any = config
        .raw
        .grpc
        .listen
        .parse::<SocketAddr>()
        .ok()
        .filter(|address| address.ip().is_unspecified());
    let local = loopback.or(any.map(|any| (Ipv4Addr::LOCALHOST, any.port()).into()));
    let identity = config.raw.node.data_dir.join("snapshots/backup-identity");
    drop(std::fs::remove_file(&identity));
    let runner = Clusterctl {
        program: clusterctl(),
        endpoint: local.map_or_else(|| config.raw.grpc.listen.clone(), |local| local.to_string()),
        credentials: credentials.clone(),
        identity: Arc::new(Mutex::new(identity)),
    };
    let schedule = live.map(|config| config.raw.backup.schedule());
    admin.start_backups(Arc::new(runner), schedule);
}

/// Returns the backup store that follows `--to` or `--from` in the arguments.
fn store_in<'a>(arguments: &[&'a str]) -> Option<&'a str> {
    arguments.windows(2).find_map(|pair| match pair {
        ["--to" | "--from", store] => Some(*store),
        _ => None,
    })
}

/// A guard that deletes the file when it is dropped.
struct Removed(OwnedMutexGuard<PathBuf>);

impl Drop for Removed {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&*self.0));
    }
}

#[async_trait::async_trait]
impl Runner for Clusterctl {
    async fn run(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
    ) -> io::Result<serde_json::Value> {
        self.execute(arguments, variables, None).await
    }

    async fn run_reporting(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
        report: &(dyn Fn(u64) + Send + Sync),
    ) -> io::Result<serde_json::Value> {
        self.execute(arguments, variables, Some(report)).await
    }
}

type Report<'a> = Option<&'a (dyn Fn(u64) + Send + Sync)>;

/// Runs the command and returns its output. Lines on standard error that report the backlog are passed to `report` and
/// removed from the output.
async fn output_of(command: &mut Command, report: Report<'_>) -> io::Result<Output> {
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let stderr = child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let messages = async {
        let (mut lines, mut kept) = (BufReader::new(stderr).split(b'\n'), Vec::new());
        while let Some(line) = lines.next_segment().await? {
            let text = String::from_utf8_lossy(&line);
            let left_bytes = text.strip_prefix(BYTES_LEFT).and_then(|n| n.parse().ok());
            match report.zip(left_bytes) {
                Some((report, left_bytes)) => report(left_bytes),
                None => kept.extend(line.into_iter().chain(*b"\n")),
            }
        }
        Ok(kept)
    };
    let (output, stderr) = tokio::try_join!(child.wait_with_output(), messages)?;
    Ok(Output { stderr, ..output })
}

impl Clusterctl {
    async fn execute(
        &self,
        arguments: &[&str],
        variables: &BTreeMap<String, String>,
        report: Report<'_>,
    ) -> io::Result<serde_json::Value> {
        let store = store_in(arguments).unwrap_or_default();
        let directory = input::cloud::directory_of(store).map(PathBuf::from);
        if let Some(directory) = directory.filter(|path| path.is_absolute()) {
            let checked = runtime::blocking(move || sandbox::check(&directory)).await?;
            checked.map_err(io::Error::other)?;
        }
        let identity = Removed(self.identity.clone().lock_owned().await);
        let credentials = self.credentials.get();
        let identity =
            runtime::blocking(move || credentials.save_bundle(&identity.0).map(|()| identity))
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
            .arg(&*identity.0);
        let inherited = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let given = Vec::from_iter(variables.clone());
        for name in objects::overridden_variables(store, given, inherited.collect()) {
            command.env_remove(name);
        }
        command
            .arg("backup")
            .args(arguments)
            .envs(report.map(|_| (BACKLOG_VARIABLE, "true")))
            .envs(variables)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = output_of(&mut command, report)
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

#[cfg(test)]
mod tests {
    use trust::{Bearer, ClusterSecret, Credentials};

    use super::*;

    #[tokio::test]
    async fn a_run_that_starts_before_the_last_has_ended_gets_its_identity() {
        let directory = tempfile::tempdir().unwrap();
        let credentials = Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        let runner = Clusterctl {
            program: "false".into(),
            endpoint: String::new(),
            credentials: LiveCredentials::new(credentials).unwrap(),
            identity: Arc::new(Mutex::new(directory.path().join("identity"))),
        };
        let none = BTreeMap::new();
        let runs = futures::future::join_all((0..8).map(|_| runner.run(&["list"], &none)));
        for outcome in runs.await {
            assert_eq!(
                outcome.unwrap_err().to_string(),
                "backup list: exit status: 1"
            );
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
