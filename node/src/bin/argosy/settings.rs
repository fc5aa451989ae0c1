//! The command-line flags that select and override the configuration for the commands of `argosy`.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use node::config::{self, ConfigError, Loaded};
use node::setup::SERVICE_CONFIG;

use crate::refuse;

/// The flags that select the configuration. Flags override ARGOSY__SECTION__KEY variables, which override the file.
#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// A config.yml of Docker's registry. REGISTRY_* variables override it, and Argosy's own settings override both.
    #[arg(value_name = "CONFIG_YML")]
    distribution: Option<PathBuf>,
    /// TOML configuration file. ARGOSY__SECTION__KEY variables override it, and flags override both.
    #[arg(long, env = "ARGOSY_CONFIG")]
    config: Option<PathBuf>,
    /// Node ID (node.id).
    #[arg(long)]
    node_id: Option<String>,
    /// Data directory (node.data_dir).
    #[arg(long)]
    data: Option<String>,
    /// Listen address of the registry API (http.listen).
    #[arg(long)]
    http: Option<String>,
    /// While authentication is off, let everybody pull, push and delete, and not only this machine (http.open).
    #[arg(long)]
    open: bool,
    /// Listen address for peers and clusterctl (grpc.listen).
    #[arg(long)]
    grpc: Option<String>,
    /// Log format: human or json (telemetry.format).
    #[arg(long)]
    log_format: Option<String>,
    /// Log level or filter, such as warn, info or debug (telemetry.level).
    #[arg(long)]
    log_level: Option<String>,
}

impl Settings {
    /// Returns the configuration file that was named on the command line or in `ARGOSY_CONFIG`, if any.
    pub(crate) fn file(&self) -> Option<PathBuf> {
        self.config.as_ref().or(self.distribution.as_ref()).cloned()
    }

    /// Returns the systemd service's configuration file, if it exists and the command line names no other file.
    fn installed(&self) -> Option<&'static Path> {
        // After an error such as "permission denied", assume that the file exists. Reading it will then report the
        // error.
        let is_there = |path: &&Path| path.try_exists().unwrap_or(true);
        Some(Path::new(SERVICE_CONFIG)).filter(|path| self.file().is_none() && is_there(path))
    }

    /// Falls back to the systemd service's configuration file if no file was named. Only read-only commands use this.
    pub(crate) fn or_installed(mut self) -> Settings {
        self.config = self.installed().map(Path::to_owned).or(self.config);
        self
    }

    /// Loads the configuration for `argosy serve`. For backward compatibility, the systemd service's file is not read
    /// unless it is named. A warning says so if that file exists.
    pub(crate) fn load_to_serve(self) -> Result<Loaded, ConfigError> {
        let ignored = self.installed();
        let mut loaded = self.load()?;
        loaded.warnings.extend(ignored.map(|_| {
            format!(
                "ignoring {SERVICE_CONFIG}, so this is a separate registry with its data in {}; to run this machine's node in \
                 the foreground, use `runuser -u argosy -- argosy serve --config {SERVICE_CONFIG}`",
                loaded.config.raw.node.data_dir.display()
            )
        }));
        loaded
            .warnings
            .extend(foreign_owner(&loaded.config.raw.node.data_dir));
        Ok(loaded)
    }

    pub(crate) fn load(mut self) -> Result<Loaded, ConfigError> {
        let is_toml = |path: &mut PathBuf| {
            path.extension()
                .is_some_and(|end| end.eq_ignore_ascii_case("toml"))
        };
        if self.config.is_none() {
            self.config = self.distribution.take_if(is_toml);
        }
        let flags: Vec<(&str, &str, String)> = [
            ("node-id", "node.id", self.node_id),
            ("data", "node.data_dir", self.data),
            ("http", "http.listen", self.http),
            ("open", "http.open", self.open.then(|| true.to_string())),
            ("grpc", "grpc.listen", self.grpc),
            ("log-format", "telemetry.format", self.log_format),
            ("log-level", "telemetry.level", self.log_level),
        ]
        .into_iter()
        .filter_map(|(flag, key, value)| value.map(|value| (flag, key, value)))
        .collect();
        // Use `vars_os`, because `vars` panics if any variable, even an unrelated one, is not valid UTF-8.
        let text = |text: OsString| text.to_string_lossy().into_owned();
        let environment = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        let mut loaded = config::load_with_distribution(
            self.config.as_deref(),
            self.distribution.as_deref(),
            environment,
            &flags,
        )?;
        let limit = node::host::memory::limit(&loaded.config);
        limit.adopt();
        crate::allocator::fit(limit);
        node::host::memory::fit(&mut loaded.config, limit);
        let warning = node::host::memory::warning(&loaded.config, limit);
        loaded
            .warnings
            .extend(warning.map(|text| format!("this node {text}")));
        Ok(loaded)
    }

    pub(crate) fn then(self, command: impl FnOnce(&Loaded) -> ExitCode) -> ExitCode {
        self.load().map_or_else(
            |error| refuse(&error),
            |mut loaded| {
                // Ignore errors here. A command that needs an intact data directory reports the damage itself.
                drop(node::enroll::identify(&mut loaded.config));
                command(&loaded)
            },
        )
    }
}

/// Returns a warning if the process runs as root in a data directory that belongs to another user. Files that root
/// creates there may later keep the service from starting.
fn foreign_owner(data: &Path) -> Option<String> {
    let (owner, data) = (data.metadata().ok()?.uid(), data.display());
    (rustix::process::geteuid().is_root() && owner != 0).then(|| {
        format!(
            "running as root in {data}, which belongs to user {owner}; use `runuser -u argosy -- argosy serve ...`, or \
             run `chown -R {owner} {data}` afterwards"
        )
    })
}
