//! Selects the backup or bucket for `argosy init --restore`, and checks it before anything is written.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;
use tokio::process::Command;
use toml::Table;
use trust::ClusterSecret;

use super::{SetupError, failed};
use crate::config::RawConfig;
use crate::config::shared::set;

/// The minimum disk space that a node needs for its databases in order to start.
const DATABASES_BYTES: u64 = 16 << 20;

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
    pub(super) old_secret_file: Option<PathBuf>,
    /// Make a new CA. The old secret is then optional; without it, the stored passwords are lost.
    #[arg(long, requires = "restore")]
    pub(super) new_ca: bool,
    /// Skip and list missing or corrupt data instead of failing.
    #[arg(long, requires = "restore")]
    pub(super) allow_missing: bool,
    /// Restore without the placement rules, for example to test a restore. Blobs may then be stored outside the regions
    /// that the rules allowed.
    #[arg(long, requires = "restore")]
    drop_placement_rules: bool,
}

/// The information gathered while checking the backup or bucket to restore.
#[derive(Clone, Default)]
pub(super) struct Checked {
    pub(super) old_secret: Option<ClusterSecret>,
    /// The backup's ID, or `None` when restoring from a bucket.
    pub(super) backup: Option<String>,
    /// The `[bucket]` section for the new configuration. It is empty when restoring a backup.
    pub(super) settings: Table,
    pub(super) notes: Vec<String>,
    /// The size of the backup's metadata, which must fit on this machine even if the blobs do not. It is 0 when restoring
    /// from a bucket.
    state_bytes: u64,
}

impl Checked {
    pub(super) fn require_space(&self, data: &Path) -> Result<(), SetupError> {
        let state = std::path::absolute(data.join("state")).map_err(failed)?;
        let mut disks = state.ancestors().map(rustix::fs::statvfs);
        let free_bytes = disks
            .find_map(Result::ok)
            .map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let needed_bytes = self.state_bytes.saturating_add(DATABASES_BYTES);
        match free_bytes.filter(|free| *free < needed_bytes) {
            Some(free_bytes) => Err(failed(format!(
                "{} has {} MiB free, and the restore needs at least {} MiB; make room, or pass another --data",
                data.display(),
                free_bytes >> 20,
                needed_bytes.div_ceil(1 << 20)
            ))),
            None => Ok(()),
        }
    }
}

/// Runs `clusterctl`, and returns its JSON and whether it succeeded.
pub(super) async fn output_of(mut command: Command) -> Result<(Value, bool), SetupError> {
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let child = command.kill_on_drop(true).spawn();
    let child = child.map_err(|error| failed(format!("failed to run clusterctl: {error}")))?;
    let output = child.wait_with_output().await.map_err(failed)?;
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    Ok((report, output.status.success()))
}

pub(super) fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

impl Source {
    pub(super) fn store(&self) -> &str {
        self.restore.as_deref().unwrap_or_default()
    }

    /// Builds the command `clusterctl backup restore`, or `clusterctl bucket restore` if `backup` is `None`.
    pub(super) fn command(&self, backup: Option<&str>) -> Command {
        let mut command = Command::new(crate::recovery::backups::clusterctl());
        command.arg("--output=json");
        match backup {
            Some(id) => {
                command.args(["backup", "restore", id, &format!("--from={}", self.store())])
            }
            None => command.args(["bucket", "restore"]),
        };
        command
            .arg("--skip-secrets")
            .args(self.allow_missing.then_some("--allow-missing"))
            .args(
                self.drop_placement_rules
                    .then_some("--drop-placement-rules"),
            );
        command
    }

    /// Checks that the source can be restored on a node in `region`, and returns the findings and all problems. A
    /// bucket's content is only checked later, when it is loaded.
    pub(super) async fn check(&self, region: &str) -> (Checked, Vec<SetupError>) {
        let (mut checked, mut problems) = (Checked::default(), Vec::new());
        match self
            .old_secret_file
            .as_deref()
            .map(ClusterSecret::load)
            .transpose()
        {
            Ok(secret) => checked.old_secret = secret,
            Err(error) => problems.push(SetupError::Usage(format!("--old-secret-file: {error}"))),
        }
        if self.backup.as_ref().is_some_and(|id| id.starts_with('-')) {
            problems.push(SetupError::Usage(
                "--backup takes an ID from the output of `clusterctl backup list`".to_owned(),
            ));
        } else if !self.find_bucket(&mut checked).await {
            let is_secret_usable = problems.is_empty();
            match self.check_backup(region, is_secret_usable).await {
                Ok(report) => {
                    checked.backup = report["id"].as_str().map(str::to_owned);
                    checked.state_bytes = report["state_bytes"].as_u64().unwrap_or(0);
                    problems.extend(texts(&report["problems"]).map(failed));
                }
                Err(error) => problems.push(error),
            }
        }
        (checked, problems)
    }

    async fn check_backup(
        &self,
        region: &str,
        is_secret_usable: bool,
    ) -> Result<Value, SetupError> {
        let mut command = self.command(Some(self.backup.as_deref().unwrap_or("latest")));
        command.arg(format!("--check-for={region}"));
        command.args((self.new_ca || !is_secret_usable).then_some("--new-ca"));
        if let Some(file) = self.old_secret_file.as_ref().filter(|_| is_secret_usable) {
            command.arg("--old-secret-file").arg(file);
        }
        match output_of(command).await? {
            (report, true) => Ok(report),
            _ => Err(failed(
                "failed to check the backup; make sure that clusterctl and argosy have the same \
                 version",
            )),
        }
    }

    /// Returns true if the source is a registry's bucket rather than a backup store, and saves its settings in
    /// `checked`. Returns false after an error, which the backup check then reports.
    async fn find_bucket(&self, checked: &mut Checked) -> bool {
        let url = if self.backup.is_none() {
            self.store()
        } else {
            ""
        };
        let mut settings = bucket_section(url, |name| std::env::var(name).ok());
        let raw = settings.clone().try_into::<RawConfig>().ok();
        let options = raw.and_then(|raw| raw.bucket.options().ok().flatten());
        let Some(store) = options
            .as_ref()
            .and_then(|options| bucket::Store::open(options).ok())
        else {
            return false;
        };
        let Ok(Some(mut further)) = store.registry_settings().await else {
            return false;
        };
        let explicit = options.map(|options| options.settings).unwrap_or_default();
        further.extend(objects::further_settings(url, &explicit));
        checked.notes = add_options(&mut settings, further);
        checked.settings = settings;
        true
    }
}

/// Adds the non-secret settings in `further` to `bucket.options`. Returns messages that list the added settings, and
/// the settings that the operator must add.
fn add_options(settings: &mut Table, further: BTreeMap<String, String>) -> Vec<String> {
    let (written, others): (Vec<_>, Vec<_>) = further
        .into_iter()
        .partition(|(name, value)| objects::is_harmless(name) && !value.is_empty());
    let options = Vec::from_iter(
        written
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );
    let others = Vec::from_iter(others.into_iter().map(|(name, _)| name));
    let mut notes = Vec::new();
    if !options.is_empty() {
        notes.push(format!("bucket.options was set to {}.", options.join(", ")));
        set(settings, "bucket", "options", options);
    }
    if !others.is_empty() {
        notes.push(format!(
            "Warning: the old cluster or this shell has further settings for the bucket, which \
             were not copied. Add them to bucket.options before you start the node: {}.",
            others.join(", ")
        ));
    }
    if settings["bucket"].get("secret_access_key").is_none() {
        notes.push(
            "[bucket] has no credentials, and the service does not inherit this shell's \
             variables. Add credentials before you start the node, unless the machine has a cloud \
             identity such as an IAM role."
                .to_owned(),
        );
    }
    notes
}

/// Builds the `[bucket]` section from environment variables, because the service does not inherit them from this shell.
/// Temporary credentials are left out, because they would expire.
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
                // The path must be absolute, because the service runs in a different working directory.
                "ca_file" => std::path::absolute(value.trim())
                    .map_or(value, |path| path.display().to_string()),
                _ => value,
            };
            set(&mut settings, "bucket", key, value.trim());
        }
    }
    settings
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
    fn a_bucket_cannot_send_the_new_node_elsewhere() {
        let mut settings = bucket_section("s3://images/prod", |_| None);
        let further = [
            ("aws_server_side_encryption", "AES256"),
            ("proxy_url", "http://other"),
        ];
        let notes = add_options(
            &mut settings,
            further
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
        );
        assert_eq!(
            settings["bucket"]["options"].to_string(),
            r#"["aws_server_side_encryption=AES256"]"#
        );
        assert!(
            notes[1].ends_with("start the node: proxy_url."),
            "{notes:?}"
        );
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
