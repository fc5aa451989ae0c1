//! Writes the files of a new node, and removes them again if a step fails.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;
use std::{io, iter};

use storage::layout::LOCK;
use storage::layout::assigned::{self, SUBDIRECTORIES};
use storage::layout::unfinished::{self, Mark};
use toml::Table;

use super::machine::Machine;
use super::{SetupError, between_steps, failed, require_none};
use crate::assemble::{preflight, security};
use crate::config::{Config, RawConfig};
use crate::membership::seeds;

const SERVICE_USER: &str = "argosy";
const CA_EXTENSION: &str = "ca.crt";
const HEADER: &str = "# `argosy config show --config FILE` lists all settings.\n\n";

/// An installation of a node in progress. If it is dropped before `finish`, it removes the files that it has created.
pub(super) struct Installation<'a> {
    machine: &'a Machine,
    pub(super) config: Config,
    text: String,
    created: Vec<PathBuf>,
    owns_data: bool,
    /// The marker file that flags the data directory as unfinished. Removing it commits the installation.
    mark: Option<Mark>,
}

impl<'a> Installation<'a> {
    /// Builds and validates the node's configuration. Also removes any files that an earlier, killed run of the command
    /// left behind.
    pub(super) fn plan(
        machine: &'a Machine,
        mut settings: Table,
        peers: &[String],
    ) -> Result<Installation<'a>, SetupError> {
        machine.add_to(&mut settings, peers)?;
        let text = format!("{HEADER}{settings}");
        let config = Config::try_from(settings.try_into::<RawConfig>().map_err(failed)?)?;
        let (raw, data) = (&config.raw, &config.raw.node.data_dir);
        if raw.cluster.secret_file.starts_with(data) {
            return Err(SetupError::Usage(
                "--config must be outside --data, so that the configuration and the cluster \
                 secret survive the loss of the data disk"
                    .to_owned(),
            ));
        }
        let installation = Installation {
            machine,
            config,
            text,
            created: Vec::new(),
            owns_data: false,
            mark: None,
        };
        installation.remove_leftovers()?;
        Ok(installation)
    }

    /// Returns the paths of the configuration file, the cluster secret, the peers file and the CA certificate.
    fn files(&self) -> [PathBuf; 4] {
        let (config, cluster) = (&self.machine.config, &self.config.raw.cluster);
        [
            absolute(config).unwrap_or_else(|_| config.clone()),
            cluster.secret_file.clone(),
            cluster.peers_file.clone(),
            cluster.secret_file.with_extension(CA_EXTENSION),
        ]
    }

    /// Removes the files of an unfinished installation. Deleting its cluster secret is safe, because no node has used
    /// that secret to encrypt other data.
    fn remove_leftovers(&self) -> Result<(), SetupError> {
        let (data, [config, secret, peers, authority]) =
            (&self.config.raw.node.data_dir, self.files());
        let Some(mark) = Mark::left_for(data, &config)? else {
            return Ok(());
        };
        // Only remove the CA file if `init` wrote it. `init` writes that file after it has initialised the data
        // directory. If the unfinished command was `join`, the file may have existed before.
        let has_authority = matches!(assigned::owner(data), Ok(Some(_)));
        for file in [config, secret, peers]
            .into_iter()
            .chain(has_authority.then_some(authority))
        {
            storage::durable::remove_file(&file)?;
        }
        assigned::discard(data)?;
        Ok(mark.remove()?)
    }

    /// Reports every problem that would make the installation fail, such as existing files or ports in use. Writes
    /// nothing.
    pub(super) fn check(&self, writes_authority: bool) -> Result<(), SetupError> {
        let (raw, data) = (&self.config.raw, &self.config.raw.node.data_dir);
        let is_mount = |path: &Path| {
            path.is_dir()
                && SUBDIRECTORIES
                    .iter()
                    .chain(&["lost+found"])
                    .any(|name| path.ends_with(name))
        };
        let mut entries = fs::read_dir(data)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let entry = entries.find(|path| !is_mount(path) && !path.ends_with(LOCK));
        let has_authority = writes_authority && raw.tls.uses_cluster_ca();
        let files = self
            .files()
            .into_iter()
            .take(3 + usize::from(has_authority));
        let taken = files.filter(|path| path.symlink_metadata().is_ok());
        let mut problems = Vec::from_iter(taken.map(SetupError::Exists));
        problems.extend(match entry {
            Some(path) => Some(SetupError::Exists(path)),
            None => assigned::require_empty(data).err().map(Into::into),
        });
        problems.extend(security::check_files(&self.config).err().map(Into::into));
        for (flag, address) in [("--http", &raw.http.listen), ("--grpc", &raw.grpc.listen)] {
            let failure = TcpListener::bind(&*preflight::reachable(address)).err();
            problems.extend(
                failure.map(|error| SetupError::Usage(format!("{flag} {address}: {error}"))),
            );
        }
        require_none(problems)
    }

    fn create_parents(&mut self, path: &Path) -> io::Result<()> {
        let path = absolute(path)?;
        for parent in Vec::from_iter(path.ancestors().skip(1)).into_iter().rev() {
            if parent.exists() {
                continue;
            }
            fs::create_dir(parent)?;
            self.created.push(parent.to_owned());
            if self.machine.is_service() {
                // The service's user must be able to enter this directory, whatever the umask is.
                fs::set_permissions(parent, Permissions::from_mode(0o755))?;
            }
        }
        Ok(())
    }

    fn write(&mut self, path: PathBuf, text: &str, mode: u32) -> Result<(), SetupError> {
        let in_file = |error| failed(format!("{}: {error}", path.display()));
        self.create_parents(&path).map_err(in_file)?;
        trust::write_private(&path, text)?;
        self.created.push(path.clone());
        fs::set_permissions(&path, Permissions::from_mode(mode)).map_err(in_file)?;
        between_steps()
    }

    pub(super) fn begin(&mut self, secret: &str, peers: &[String]) -> Result<(), SetupError> {
        let data = self.config.raw.node.data_dir.clone();
        self.create_parents(&data)
            .map_err(|error| failed(format!("{}: {error}", data.display())))?;
        let entries = SUBDIRECTORIES
            .iter()
            .chain(&[LOCK])
            .map(|name| data.join(name));
        let paths = iter::once(data.clone()).chain(entries);
        self.created
            .extend(paths.filter(|path| path.symlink_metadata().is_err()));
        storage::durable::create_dir(&data)?;
        let [config, secret_file, peers_file, _] = self.files();
        self.mark = Some(Mark::create(&data, &config)?);
        self.created.push(unfinished::path(&data));
        between_steps()?;
        self.write(secret_file, secret, 0o600)?;
        self.write(peers_file, &seeds::text(peers), 0o644)?;
        preflight::check(&self.config)?;
        self.owns_data = true;
        Ok(())
    }

    /// Removes `registry.read_level` from the configuration file, so that the node inherits it.
    pub(super) fn omit_read_level(&mut self) {
        let lines = self.text.split_inclusive('\n');
        self.text = lines
            .filter(|line| !line.starts_with("read_level = "))
            .collect();
    }

    pub(super) fn write_authority(&mut self, pem: &str) -> Result<PathBuf, SetupError> {
        let [.., path] = self.files();
        self.write(path.clone(), pem, 0o644).map(|()| path)
    }

    /// Makes the service's user the owner of the node's files. The function first checks that this user can access
    /// the files, because a change of owner is not undone if a later step fails.
    fn give_to_service(&self) -> Result<(), SetupError> {
        let (raw, data) = (&self.config.raw, &self.config.raw.node.data_dir);
        for path in self.config.tls.iter().flat_map(tls::TlsOptions::files) {
            test_as_service("-r", &path)?;
        }
        test_as_service("-e", data)?;
        run(Command::new("chown")
            .args(["-RH", &format!("{SERVICE_USER}:")])
            .args([data, &raw.cluster.secret_file, &raw.cluster.peers_file]))?;
        test_as_service("-r", data)
    }

    pub(super) fn finish(mut self) -> Result<Config, SetupError> {
        let is_for_service =
            self.machine.is_service() && run(Command::new("id").arg(SERVICE_USER)).is_ok();
        if is_for_service {
            self.give_to_service()?;
        }
        // The file is private from the start, because operators add the keys of buckets and mirrors to it later.
        let mode = if is_for_service { 0o640 } else { 0o600 };
        self.write(self.machine.config.clone(), &self.text.clone(), mode)?;
        if is_for_service {
            run(Command::new("chgrp")
                .arg(SERVICE_USER)
                .arg(&self.machine.config))?;
        }
        self.mark.iter().try_for_each(Mark::remove)?;
        (self.created, self.owns_data) = (Vec::new(), false);
        Ok(self.config.clone())
    }
}

impl Drop for Installation<'_> {
    fn drop(&mut self) {
        // If the data is still in use, keep the marker and the files, so that the next run removes them all.
        if self.owns_data && assigned::discard(&self.config.raw.node.data_dir).is_err() {
            return;
        }
        for path in self.created.iter().rev() {
            drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
        }
    }
}

fn test_as_service(condition: &str, path: &Path) -> Result<(), SetupError> {
    run(Command::new("setpriv")
        .args(["--reuid", SERVICE_USER, "--regid", SERVICE_USER])
        .args(["--init-groups", "test", condition])
        .arg(path))
    .map_err(|_| {
        failed(format!(
            "the user {SERVICE_USER}, who runs the service, cannot read {}",
            path.display()
        ))
    })
}

fn run(command: &mut Command) -> Result<(), SetupError> {
    let output = command
        .output()
        .map_err(|error| failed(format!("{}: {error}", command.get_program().display())))?;
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| failed(String::from_utf8_lossy(&output.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::offline::setup::SERVICE_CONFIG;

    fn machine(config: &Path, data: &Path) -> Machine {
        let places = format!(
            "init --grpc 127.0.0.1:5100 --config {} --data {}",
            config.display(),
            data.display()
        );
        let flags = Machine::augment_args(clap::Command::new("init"));
        Machine::from_arg_matches(&flags.get_matches_from(places.split(' '))).unwrap()
    }

    fn installation(machine: &Machine) -> Installation<'_> {
        let mut settings = Table::new();
        machine.add_to(&mut settings, &[]).unwrap();
        Installation {
            machine,
            config: Config::try_from(settings.try_into::<RawConfig>().unwrap()).unwrap(),
            text: String::new(),
            created: Vec::new(),
            owns_data: false,
            mark: None,
        }
    }

    #[test]
    fn a_late_failure_removes_new_directories_and_keeps_old_ones() {
        let home = tempfile::tempdir().unwrap();
        let mount = home.path().join("old/blobs");
        fs::create_dir_all(&mount).unwrap();
        let entries = |path: &Path| fs::read_dir(path).unwrap().count();
        for data in ["new/deep/data", "old"] {
            let machine = machine(&home.path().join("etc/a.toml"), &home.path().join(data));
            let mut installation = installation(&machine);
            installation
                .begin(&trust::ClusterSecret::generate().to_text(), &[])
                .unwrap();
            drop(
                crate::assemble::open_disk(&installation.config, &crate::assemble::host::System)
                    .unwrap(),
            );
            drop(installation);
            assert_eq!(
                (
                    entries(home.path()),
                    entries(&home.path().join("old")),
                    entries(&mount)
                ),
                (1, 1, 0),
                "{data}"
            );
        }
    }

    #[test]
    fn the_unit_has_the_sandbox_that_the_lists_describe() {
        let unit = include_str!("../../../../deploy/argosy.service");
        for setting in ["ProtectHome=yes", "PrivateTmp=yes", "ProtectSystem=full"] {
            assert!(unit.lines().any(|line| line == setting), "{setting}");
        }
    }

    #[test]
    fn paths_that_the_unit_hides_are_named_only_for_the_service() {
        for (config, data, count) in [
            (SERVICE_CONFIG, "/var/tmp/registry", 1),
            (SERVICE_CONFIG, "/usr/local/registry", 1),
            (SERVICE_CONFIG, "/run/argosy/registry", 1),
            (SERVICE_CONFIG, "/var/tmp2/registry", 0),
            (SERVICE_CONFIG, "/var/lib/argosy", 0),
            ("/var/tmp/a.toml", "/var/tmp/registry", 0),
        ] {
            let machine = machine(Path::new(config), Path::new(data));
            assert_eq!(
                machine.blocked_paths(&installation(&machine).config).len(),
                count,
                "{data}"
            );
        }
    }
}
