//! Secrets are replaced, and certificates of an operator's own authority expire: this node reads both again when their files
//! change, and says when nobody changes what expires.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use runtime::Age as _;
use runtime::{Clock, Job, Shutdown};
use trust::{ClusterSecret, Credentials, LiveCredentials, TrustError};

use crate::config::Config;
use crate::host::credentials;
use crate::startup_error::StartupError;

/// Between two looks at the files.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// With less left than this the operator is told.
const SOON: Duration = Duration::from_secs(30 * 86_400);
/// Between two lines that say so.
const REMINDER_INTERVAL: Duration = Duration::from_secs(86_400);

/// How long the certificate of this node is good, zero when it has expired; `None` when it does not expire.
pub(crate) fn left(credentials: &Credentials, clock: &Clock) -> Option<Duration> {
    let left_ms = credentials.not_after_ms()?.saturating_sub(clock.unix_ms());
    Some(Duration::from_millis(left_ms))
}

/// Holds what this node proves itself with to what its files say. Clones are the same.
#[derive(Clone)]
pub(crate) struct Keeper {
    config: Arc<Config>,
    live: LiveCredentials,
    /// Held from reading a file to the use of what it says, so that what is read first is not used last.
    turn: Arc<Mutex<()>>,
}

impl Keeper {
    /// Of the node with this configuration, which has these.
    pub(crate) fn new(config: &Config, live: &LiveCredentials) -> Keeper {
        Keeper {
            config: Arc::new(config.clone()),
            live: live.clone(),
            turn: Arc::default(),
        }
    }

    /// What this node proves itself with.
    pub(crate) fn credentials(&self) -> &LiveCredentials {
        &self.live
    }

    /// Replaces the secret in its file by `wanted`, and uses it. Blocks.
    ///
    /// # Errors
    /// There is no secret, or one that is not among `known`, or the file cannot be written. Nothing is changed then.
    pub(crate) fn replace_secret(
        &self,
        wanted: &ClusterSecret,
        known: &ClusterSecret,
    ) -> Result<(), TrustError> {
        let _turn = self.turn.lock();
        if self.live.get().secret.is_none() {
            return Err(TrustError::NoSecret);
        }
        let file = credentials::secret_file(&self.config, &self.config.raw.node.data_dir);
        wanted.replace(&file, known)?;
        self.take(credentials::issue(&self.config, wanted)?)
    }

    /// Uses what the files hold now, and returns whether that is new.
    fn look(&self) -> Result<bool, StartupError> {
        let _turn = self.turn.lock();
        let Some(changed) = credentials::changed(&self.config, &self.live.get())? else {
            return Ok(false);
        };
        self.take(changed)?;
        Ok(true)
    }

    fn take(&self, new: Credentials) -> Result<(), TrustError> {
        self.live.replace(new)?;
        tracing::info!("reloaded the secret or certificates");
        Ok(())
    }

    /// Looks after the files until the node stops.
    pub(crate) fn tend(&self, work: &Shutdown) {
        let mut tended = Tended {
            keeper: self.clone(),
            failed_looks: 0,
            reminded: None,
        };
        let clock = work.clock().clone();
        let mut hangup = crate::host::hangup::subscribe();
        let job = Job::new(
            work,
            "credentials",
            "reload the secret or certificates",
            LOOK_INTERVAL,
        );
        // The node goes on with the previous ones.
        let mut job = job.delayed().steady().advisory(true);
        work.background("watch the secret and certificate files", async move {
            loop {
                tended.remind(&clock);
                tokio::select! {
                    _ = job.wait() => {}
                    _ = hangup.changed() => job.run_next_in(Duration::ZERO),
                }
                let looked = runtime::blocking(move || (tended.look(), tended));
                let Ok((outcome, looked)) = looked.await else {
                    return;
                };
                tended = looked;
                job.run(std::future::ready(outcome)).await;
            }
        });
    }
}

struct Tended {
    keeper: Keeper,
    /// How often in a row the files were not what they should be.
    failed_looks: u32,
    reminded: Option<Instant>,
}

impl Tended {
    /// Uses what the files hold now. Whoever replaces them does so one after the other: only what does not fit at the next
    /// look either is an error.
    fn look(&mut self) -> Result<(), String> {
        match self.keeper.look() {
            Ok(is_new) => {
                self.failed_looks = 0;
                self.reminded = self.reminded.filter(|_| !is_new);
            }
            Err(error) => {
                self.failed_looks = self.failed_looks.saturating_add(1);
                if self.failed_looks >= 2 {
                    return Err(format!("{error}; keeping the previous credentials"));
                }
            }
        }
        Ok(())
    }

    fn remind(&mut self, clock: &Clock) {
        let is_told = |told: Instant| told.age() < REMINDER_INTERVAL;
        let left = left(&self.keeper.live.get(), clock).filter(|left| *left < SOON);
        if let Some(left) = left.filter(|_| !self.reminded.is_some_and(is_told)) {
            self.reminded = Some(runtime::now());
            tracing::warn!(
                days = left.as_secs() / 86_400,
                "the certificate of this node expires soon and peers will then reject it; replace the files at \
                 grpc.certificate_file and grpc.key_file"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use trust::{Bearer, ClusterSecret};

    use super::*;
    use crate::config;

    fn write(directory: &Path, credentials: &Credentials) {
        let key = directory.join("key");
        std::fs::write(directory.join("ca"), &credentials.authorities_pem).expect("written");
        std::fs::write(directory.join("own"), &credentials.certificate_pem).expect("written");
        std::fs::write(&key, &credentials.key_pem).expect("written");
        std::fs::set_permissions(&key, Permissions::from_mode(0o600)).expect("private");
    }

    fn tended(variables: Vec<(String, String)>, first: Credentials) -> Tended {
        let config = config::load(None, variables, &[]).expect("valid").config;
        let live = LiveCredentials::new(first).expect("a pair");
        Tended {
            keeper: Keeper::new(&config, &live),
            failed_looks: 0,
            reminded: None,
        }
    }

    #[test]
    fn a_secret_is_used_when_its_file_changes_and_replaced_by_who_knows_it() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("secret");
        let (old, new) = (ClusterSecret::generate(), ClusterSecret::generate());
        let both = old.before(&new);
        old.save(&path).expect("written");
        let variable = "ARGOSY__CLUSTER__SECRET_FILE".to_owned();
        let first = Credentials::issue(&old, Bearer::Node(1)).expect("issued");
        let mut tended = tended(vec![(variable, path.display().to_string())], first.clone());
        let keeper = tended.keeper.clone();
        let used = || keeper.credentials().get().secret.clone();
        tended.look().unwrap();
        assert_eq!(*keeper.credentials().get(), first, "nothing changed");
        assert!(keeper.replace_secret(&new, &new).is_err());
        assert_eq!(used(), Some(old.clone()));
        keeper.replace_secret(&both, &both).expect("replaced");
        assert_eq!(used(), Some(both.clone()));
        std::fs::write(&path, new.to_text()).expect("written");
        tended.look().unwrap();
        assert_eq!(used(), Some(new));
        std::fs::remove_file(&path).expect("removed");
        tended.look().unwrap();
        assert_eq!(tended.failed_looks, 1);
        let own = Credentials {
            secret: None,
            ..first
        };
        keeper.credentials().replace(own).expect("a pair");
        let refused = keeper.replace_secret(&both, &both).expect_err("no secret");
        assert!(refused.to_string().contains("no secret"), "{refused}");
    }

    #[test]
    fn files_are_used_once_they_fit_each_other_and_the_node() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let secret = ClusterSecret::generate();
        let issue = |node| Credentials {
            secret: None,
            ..Credentials::issue(&secret, Bearer::Node(node)).expect("issued")
        };
        let (old, new) = (issue(1), issue(1));
        write(directory.path(), &old);
        let files = ["authorities_file", "certificate_file", "key_file"];
        let variables = files
            .into_iter()
            .zip(["ca", "own", "key"])
            .map(|(key, name)| {
                let path = directory.path().join(name).display().to_string();
                (format!("ARGOSY__GRPC__{}", key.to_uppercase()), path)
            });
        let mut tended = tended(variables.collect(), old.clone());
        let half = Credentials {
            key_pem: old.key_pem.clone(),
            ..new.clone()
        };
        for (written, used, failed_looks) in [
            (&old, &old, 0),
            (&half, &old, 1),
            (&issue(2), &old, 2),
            (&new, &new, 0),
            (&new, &new, 0),
        ] {
            write(directory.path(), written);
            assert_eq!(tended.look().is_err(), failed_looks >= 2);
            assert_eq!(*tended.keeper.live.get(), *used);
            assert_eq!(tended.failed_looks, failed_looks);
        }
        assert_eq!(left(&new, &Clock::default()), None, "made from a secret");
    }
}
