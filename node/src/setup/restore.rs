//! `argosy init --restore`: runs the new node on loopback ports while `clusterctl` restores a backup or a bucket into it.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use access::Mode;
use access::vault::{AUTHORITIES, Vault};
use admin::Principal;
use metadata::{log, query};
use serde_json::Value;
use tokio::process::Command;
use tokio::runtime::Runtime;
use toml::Table;
use trust::{ClusterSecret, LiveCredentials};

use super::{SetupError, failed, found};
use crate::assemble::Node;
use crate::config::shared::set;
use crate::config::{Config, RawConfig};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const OPERATOR: &Principal = &Principal::Operator;

/// The flags of `argosy init` that restore a registry.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Restoring")]
pub struct Source {
    /// Restore the registry from a backup store (a directory or s3://BUCKET/PREFIX), or from the bucket that held it.
    #[arg(long, value_name = "STORE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub restore: Option<String>,
    /// The backup's ID [default: the latest].
    #[arg(long, value_name = "ID", requires = "restore", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    backup: Option<String>,
    /// The cluster secret at the time of the backup. It decrypts the CA and the stored passwords.
    #[arg(long, value_name = "FILE", requires = "restore")]
    old_secret_file: Option<PathBuf>,
    /// Make a new CA. The old secret is then optional; without it, the stored passwords are lost.
    #[arg(long, requires = "restore")]
    new_ca: bool,
    /// Restore what is intact, and list the rest.
    #[arg(long, requires = "restore")]
    allow_missing: bool,
}

/// A restored registry.
pub struct Restored {
    /// As written.
    pub config: Config,
    /// For `argosy join`.
    pub token: String,
    /// The certificate that clients have to trust, if the cluster is its own CA.
    pub ca_file: Option<PathBuf>,
    /// What was restored, and what is left to do.
    pub notes: Vec<String>,
}

pub(super) struct Outcome {
    pub(super) token: String,
    pub(super) authority: Option<String>,
    pub(super) notes: Vec<String>,
}

impl Source {
    pub(super) fn old_secret(&self) -> Result<Option<ClusterSecret>, SetupError> {
        let secret = self
            .old_secret_file
            .as_deref()
            .map(ClusterSecret::load)
            .transpose();
        secret.map_err(|error| SetupError::Usage(format!("--old-secret-file: {error}")))
    }

    /// The `[bucket]` section if the store is a registry's bucket, or else nothing.
    pub(super) async fn bucket_settings(&self) -> Table {
        let url = self.restore.as_deref().filter(|_| self.backup.is_none());
        let settings = bucket_section(url.unwrap_or_default(), |name| std::env::var(name).ok());
        let raw = settings.clone().try_into::<RawConfig>().ok();
        let options = raw.and_then(|raw| raw.bucket.options().ok().flatten());
        // What fails here fails for a backup store too, and is reported there.
        match options.and_then(|options| bucket::Store::open(&options).ok()) {
            Some(store) if matches!(store.has_owner().await, Ok(true)) => settings,
            _ => Table::new(),
        }
    }

    async fn run_clusterctl(&self, config: &Config) -> Result<Value, SetupError> {
        let mut command = Command::new(crate::backups::clusterctl());
        command.args([
            "--output",
            "json",
            "--endpoints",
            &config.raw.grpc.listen,
            "--secret-file",
        ]);
        command.arg(&config.raw.cluster.secret_file);
        if config.raw.bucket.url.is_empty() {
            command.args(["backup", "restore"]).arg(format!(
                "--from={}",
                self.restore.as_deref().unwrap_or_default()
            ));
        } else {
            command.args(["bucket", "restore"]);
        }
        command
            .arg("--skip-secrets")
            .args(self.allow_missing.then_some("--allow-missing"));
        if config.raw.bucket.url.is_empty() {
            command.args(["--", self.backup.as_deref().unwrap_or("latest")]);
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let child = child.map_err(|error| failed(format!("failed to run clusterctl: {error}")))?;
        let output = child.wait_with_output().await.map_err(failed)?;
        match serde_json::from_slice::<Value>(&output.stdout) {
            Ok(report) if output.status.success() => Ok(report),
            // `bucket restore` fails for lost blobs even when they are allowed.
            Ok(report) if self.allow_missing && report["lost_blobs"].as_u64() > Some(0) => {
                Ok(report)
            }
            Ok(report) if report["lost_blobs"].as_u64() > Some(0) => {
                let images = report["missing"].as_array().into_iter().flatten();
                let lines = String::from_iter(
                    images
                        .filter_map(Value::as_str)
                        .map(|line| format!("\n  {line}")),
                );
                Err(failed(format!(
                    "nothing was restored, because the bucket lacks blobs; --allow-missing restores the rest{lines}"
                )))
            }
            _ => Err(failed("the restore failed, and this machine is as it was")),
        }
    }

    /// Fails if the restored state holds a CA or passwords, and `old` is not their secret.
    fn check_secret(&self, node: &Node, old: Option<&ClusterSecret>) -> Result<(), SetupError> {
        let old = old.cloned();
        let vault = Vault::new(node.raft.clone(), Arc::new(move || old.clone()));
        let mut lost = node.security.admin.unreadable_secrets().map_err(failed)?;
        if vault.has_lost(AUTHORITIES).map_err(failed)? {
            lost.insert(0, "the CA that clients trust".to_owned());
        } else if !vault.has_lost("").map_err(failed)? {
            return Ok(());
        }
        if lost.is_empty() || self.new_ca {
            return Ok(());
        }
        let cause = if self.old_secret_file.is_some() {
            "--old-secret-file is not the secret of that time"
        } else {
            "--old-secret-file is missing"
        };
        Err(failed(format!(
            "nothing was restored, because {cause}. These would be lost: {}. Pass the cluster secret as it was then \
             (`certs rotate` keeps earlier ones as FILE.old-*), or go on without them with --new-ca",
            lost.join(", ")
        )))
    }
}

/// The service does not inherit this shell's variables. Temporary credentials would expire.
fn bucket_section(url: &str, variable: impl Fn(&str) -> Option<String>) -> Table {
    let mut settings = Table::new();
    set(&mut settings, "bucket", "url", url);
    let keys: &[(&str, &[&str])] = match url.split_once("://") {
        Some(("s3", _)) => &[
            (
                "endpoint",
                &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
            ),
            ("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]),
            ("ca_file", &["AWS_CA_BUNDLE"]),
            ("access_key_id", &["AWS_ACCESS_KEY_ID"]),
            ("secret_access_key", &["AWS_SECRET_ACCESS_KEY"]),
        ],
        Some(("az", _)) => &[
            ("endpoint", &["AZURE_STORAGE_ENDPOINT"]),
            ("access_key_id", &["AZURE_STORAGE_ACCOUNT_NAME"]),
            ("secret_access_key", &["AZURE_STORAGE_ACCOUNT_KEY"]),
        ],
        _ => &[],
    };
    let is_temporary = url.starts_with("s3") && variable("AWS_SESSION_TOKEN").is_some();
    for (key, names) in keys
        .iter()
        .filter(|(key, _)| !(is_temporary && key.contains("access_key")))
    {
        if let Some(value) = names.iter().find_map(|name| variable(name)) {
            let value = match *key {
                // The service runs in another directory.
                "ca_file" => std::path::absolute(value.trim())
                    .map_or(value, |path| path.display().to_string()),
                _ => value,
            };
            set(&mut settings, "bucket", key, value.trim());
        }
    }
    if let Some(algorithm) = variable("AWS_CHECKSUM_ALGORITHM").filter(|_| url.starts_with("s3")) {
        let option = format!("checksum_algorithm={}", algorithm.trim());
        set(&mut settings, "bucket", "options", vec![option]);
    }
    settings
}

/// The node as it runs during the restore: no client and no old peer reaches it, and it deletes no tag.
fn secluded(config: &Config) -> Result<Config, SetupError> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr());
    let mut config = Config {
        tls: None,
        ..config.clone()
    };
    let raw = &mut config.raw;
    (raw.grpc.listen, raw.http.listen) = (
        port.map_err(failed)?.to_string(),
        format!("{}:0", Ipv4Addr::LOCALHOST),
    );
    (raw.cluster.enroll, raw.cluster.wait_for_init) = (false, true);
    (raw.retention.interval_ms, raw.limits.stop_notice_ms) = (0, 0);
    Ok(config)
}

/// Ends every task when it is dropped, so that none writes to the data directory while that is emptied or handed over.
struct OwnRuntime(Option<Runtime>);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        // A runtime cannot be dropped on a thread of another.
        let runtime = self.0.take();
        drop(std::thread::spawn(move || drop(runtime)).join());
    }
}

pub(super) async fn cluster(
    config: Config,
    source: Source,
    old: Option<ClusterSecret>,
) -> Result<Outcome, SetupError> {
    let runtime = Runtime::new().map_err(failed)?;
    let task = runtime.spawn(async move { Box::pin(run(&config, &source, old.as_ref())).await });
    let _runtime = OwnRuntime(Some(runtime));
    task.await.map_err(failed)?
}

async fn run(
    config: &Config,
    source: &Source,
    old: Option<&ClusterSecret>,
) -> Result<Outcome, SetupError> {
    let secluded = secluded(config)?;
    let node = Box::pin(Node::start(&secluded)).await?;
    // The state comes first, so a wrong secret shows before the blobs are copied.
    let check_early = async {
        while !log::read(&*node.raft, query::cluster).is_ok_and(|cluster| cluster.is_some()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        source.check_secret(&node, old)
    };
    let restore = async {
        let (report, ()) = tokio::try_join!(source.run_clusterctl(&secluded), check_early)?;
        complete(config, &node, (old, source.new_ca), &report).await
    };
    let outcome = tokio::select! {
        outcome = Box::pin(restore) => outcome,
        Err(error) = Box::pin(node.run()) => Err(error.into()),
    };
    let has_bucket = matches!(log::read(&*node.raft, bucket::in_use), Ok(Some(_)));
    Box::pin(node.stop()).await;
    match outcome {
        Err(error) if has_bucket => Err(failed(format!(
            "{error}\nNothing was deleted from the bucket, and this command can be repeated. If the old cluster is started again \
             instead, it needs `clusterctl bucket claim`."
        ))),
        outcome => outcome,
    }
}

async fn complete(
    config: &Config,
    node: &Node,
    (old, wants_new_ca): (Option<&ClusterSecret>, bool),
    report: &Value,
) -> Result<Outcome, SetupError> {
    let (admin, access) = (&node.security.admin, &node.security.access);
    let mut notes = describe(report);
    let unreadable = admin.adopt_secrets(OPERATOR, old).await.map_err(failed)?;
    if !unreadable.is_empty() {
        notes.push(format!(
            "These stored secrets are lost; set them again: {}.",
            unreadable.join(", ")
        ));
    }
    let (ca, mut authority) = (tls::Authority(access.vault().clone()), None);
    if !config.raw.tls.hosts.is_empty() {
        authority = ca.certificate().map_err(failed)?.filter(|_| !wants_new_ca);
        if authority.is_some() {
            notes.push(
                "The CA is the one of that time. Clients that trusted it need no change."
                    .to_owned(),
            );
        } else {
            authority = Some(ca.create(OPERATOR.name()).await.map_err(failed)?);
            notes.push("Warning: the CA is new. Clients fail until they trust it.".to_owned());
        }
    }
    if admin.pause_retention(OPERATOR).await.map_err(failed)? {
        notes.push("Retention is paused until `clusterctl retention resume`.".to_owned());
    }
    if access.mode().map_err(failed)? == Mode::Open {
        notes.push(
            "Warning: like the registry that was backed up, this one needs no login.".to_owned(),
        );
    }
    node.membership
        .autopilot
        .enable_by_default()
        .await
        .map_err(failed)?;
    let secret = ClusterSecret::load(&config.raw.cluster.secret_file)?;
    let credentials = LiveCredentials::new(crate::credentials::issue(config, &secret)?)?;
    Ok(Outcome {
        token: found::invite(config, &node.raft, &credentials).await?,
        authority,
        notes,
    })
}

/// From the JSON of `backup restore` or `bucket restore`.
fn describe(report: &Value) -> Vec<String> {
    let from = report["id"]
        .as_str()
        .map_or_else(|| "the bucket".to_owned(), |id| format!("backup {id}"));
    let mut notes = vec![format!(
        "Restored {from}, at log index {}.",
        report["log_index"]
    )];
    let missing = report["missing"].as_array().into_iter().flatten();
    notes.extend(
        missing
            .filter_map(Value::as_str)
            .map(|problem| format!("Warning: {problem}.")),
    );
    if report["is_complete"] == false {
        notes.push("Warning: later changes are lost.".to_owned());
    }
    if report["rules_left_out"].as_u64() > Some(0) {
        notes.push(
            "The placement rules were not restored; set them again before other nodes join."
                .to_owned(),
        );
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_credentials_are_written() {
        let section = |has_session: bool| {
            let variable =
                |name: &str| (has_session || name != "AWS_SESSION_TOKEN").then(|| name.to_owned());
            bucket_section("s3://images/prod", variable).to_string()
        };
        assert!(section(false).contains(r#"secret_access_key = "AWS_SECRET_ACCESS_KEY""#));
        assert!(!section(true).contains("access_key") && section(true).contains("region"));
    }

    #[test]
    fn only_the_ca_file_becomes_an_absolute_path() {
        let variable = |name: &str| {
            matches!(name, "AWS_CA_BUNDLE" | "AWS_REGION").then(|| "value\r\n".to_owned())
        };
        let settings = bucket_section("s3://images/prod", variable);
        let expected = std::env::current_dir().unwrap().join("value");
        assert_eq!(settings["bucket"]["ca_file"].as_str(), expected.to_str());
        assert_eq!(settings["bucket"]["region"].as_str(), Some("value"));
    }
}
