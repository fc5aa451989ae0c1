//! Assembles logins, administration and TLS, and reloads their files.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use access::vault::{SecretSource, Vault};
use access::{Access, Mode};
use admin::Admin;
use admin::settings::Settings;
use consensus::RaftNode;
use runtime::{Job, Live, Shutdown};
use storage::layout::DataDir;
use tls::Tls;
use trust::{ClusterSecret, Dialer, LiveCredentials};
use webhook::Dispatcher;

use crate::assemble::{StartupError, opening, settings};
use crate::config::Config;
use crate::http::{Expulsion, Gate, LastRefused};

const WATCH_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Security {
    pub(crate) access: Arc<Access>,
    pub(crate) admin: Admin,
    pub(crate) settings: Arc<Settings>,
    /// The active configuration, with the cluster's settings.
    pub(crate) live: Live<Config>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) refused: LastRefused,
}

impl Security {
    pub(crate) fn start(
        config: &Config,
        directory: &DataDir,
        raft: &Arc<RaftNode>,
        credentials: &LiveCredentials,
        work: &Shutdown,
    ) -> Result<Security, StartupError> {
        let vault = Vault::new(raft.clone(), secret_source(config, credentials)?);
        let files = Watched::new(
            "login sources",
            ("login-files", "reload the login sources"),
            config.access.files(),
        );
        let (settings, live) = settings::start(config, directory.disk_id(), raft, &vault, work)?;
        let (options, clock) = (live.get().access.clone(), work.clock().clone());
        let access = Arc::new(Access::new(raft.clone(), vault.clone(), options, clock)?);
        let reconfigured = access.clone();
        live.follow(move |config| {
            if let Err(error) = reconfigured.reconfigure(&config.access) {
                tracing::error!(%error, "failed to apply the cluster's login sources");
            }
        });
        let (reloaded, own, reported) = (access.clone(), config.clone(), settings.clone());
        files.on_change(work, move || {
            let shared = settings::reload(&own, &reported);
            shared.and(reloaded.reload().map_err(|error| error.to_string()))
        });
        Dispatcher {
            log: raft.clone(),
            vault: vault.clone(),
            origin: config.origin(),
        }
        .start(work);
        let tls = config.tls.clone().map(|options| {
            let files = Watched::new(
                "TLS files",
                ("tls-files", "reload the TLS files"),
                options.files(),
            );
            let tls = Tls::start(options, raft.clone(), vault, work)?;
            let reloaded = tls.clone();
            files.on_change(work, move || reloaded.reload());
            Ok::<_, StartupError>(tls)
        });
        let peers = Arc::new(rpc::Members::new(raft.clone(), Dialer::live(credentials)));
        // Skip the warning on a node that has not joined yet, because it does not know whether the cluster requires
        // authentication.
        let is_enrolling = config.raw.cluster.enroll
            && config.raw.cluster.waits_to_be_added()
            && raft.status().members.is_empty();
        if !is_enrolling && access.mode().is_ok_and(|mode| mode == Mode::Open) {
            opening::explain(config);
        }
        Ok(Security {
            tls: tls.transpose()?,
            admin: Admin::start(raft.clone(), access.clone(), peers, work.clone())
                .with_settings(settings.clone()),
            settings,
            live,
            access,
            refused: LastRefused::default(),
        })
    }

    /// Returns a function that computes the SHA-256 fingerprint of the cluster's CA certificate, or `None` if the
    /// cluster has no CA.
    pub(crate) fn authority_fingerprint(
        &self,
    ) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let authority = tls::Authority(self.access.vault().clone());
        move || {
            let pem = authority.certificate().ok()??;
            let der = trust::pem::certificates(pem.as_bytes()).ok()?.pop()?;
            Some(
                oci::Digest::of(oci::Algorithm::Sha256, &der)
                    .hex()
                    .to_string(),
            )
        }
    }

    pub(crate) fn gate(&self, config: &Config, expulsion: Expulsion) -> Gate {
        Gate {
            access: self.access.clone(),
            settings: self.settings.clone(),
            open: config.raw.http.open,
            refused: self.refused.clone(),
            expulsion,
            trusted_proxies: config.trusted_proxies.clone(),
            access_log: config.raw.telemetry.access_log,
        }
    }
}

/// Checks that the files which [`Security::start`] needs can be loaded.
pub(crate) fn check_files(config: &Config) -> Result<(), StartupError> {
    encryption_key(config)?;
    config.access.check_files()?;
    Ok(config
        .tls
        .iter()
        .try_for_each(tls::TlsOptions::check_files)?)
}

fn encryption_key(config: &Config) -> Result<Option<ClusterSecret>, StartupError> {
    let path =
        Some(&config.raw.cluster.encryption_key_file).filter(|path| !path.as_os_str().is_empty());
    Ok(path.map(|path| ClusterSecret::load(path)).transpose()?)
}

fn secret_source(
    config: &Config,
    credentials: &LiveCredentials,
) -> Result<SecretSource, StartupError> {
    let (key, credentials) = (encryption_key(config)?, credentials.clone());
    Ok(Arc::new(move || {
        key.clone().or_else(|| credentials.get().secret.clone())
    }))
}

/// The metadata by which a changed file is detected: its inode, size, ctime and mtime. It is `None` if the file is
/// inaccessible.
type Stamp = Option<(u64, u64, [i64; 4])>;

/// A set of files that are polled for changes. Unlike inotify, polling notices when Kubernetes or certbot swaps a
/// symlink.
struct Watched {
    what: &'static str,
    /// The name of the background job that reloads the files, and a description of its action.
    job: (&'static str, &'static str),
    paths: Arc<[PathBuf]>,
    loaded: Vec<Stamp>,
}

impl Watched {
    /// Records the current state of the files. Call it before loading them for the first time, so that no change is
    /// missed.
    fn new(what: &'static str, job: (&'static str, &'static str), paths: Vec<PathBuf>) -> Watched {
        Watched {
            what,
            job,
            loaded: stamps(&paths),
            paths: paths.into(),
        }
    }

    /// Starts a task that calls `reload` after SIGHUP, or when the files have changed. It waits until they are stable
    /// for one interval, because writers truncate a file first, and replace a certificate and its key separately.
    fn on_change<E: ToString>(
        mut self,
        work: &Shutdown,
        reload: impl Fn() -> Result<(), E> + Clone + Send + Sync + 'static,
    ) {
        if self.paths.is_empty() {
            return;
        }
        let (name, action) = self.job;
        let mut job =
            Job::new(work, name, action, WATCH_INTERVAL).retrying(WATCH_INTERVAL, WATCH_INTERVAL);
        let mut hangup = crate::host::hangup::subscribe();
        work.background("watch files", async move {
            let (mut seen, mut outcome) = (self.loaded.clone(), Ok(()));
            loop {
                let poll = async {
                    let (paths, reload) = (self.paths.clone(), reload.clone());
                    let now = runtime::blocking(move || stamps(&paths))
                        .await
                        .map_err(|error| error.to_string())?;
                    let is_asked = hangup.borrow_and_update().has_changed();
                    if is_asked || (now == seen && (now != self.loaded || outcome.is_err())) {
                        self.loaded.clone_from(&now);
                        let reloading =
                            runtime::blocking(move || reload().map_err(|error| error.to_string()));
                        outcome = reloading
                            .await
                            .map_err(|error| error.to_string())?
                            .inspect(|()| tracing::info!("reloaded the {}", self.what));
                    }
                    seen = now;
                    outcome.clone()
                };
                job.run(poll).await;
            }
        });
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let file = std::fs::metadata(path).ok()?;
        Some((
            file.ino(),
            file.len(),
            [
                file.ctime(),
                file.ctime_nsec(),
                file.mtime(),
                file.mtime_nsec(),
            ],
        ))
    };
    paths.iter().map(stamp).collect()
}
