//! The files of a new node, and its address.

use std::fs::{self, Permissions};
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;
use std::{io, iter};

use storage::layout::LOCK;
use storage::layout::assigned::{self, SUBDIRECTORIES};
use toml::Table;

use super::{SetupError, failed};
use crate::config::shared::set;
use crate::config::{Config, RawConfig};
use crate::{preflight, security, seeds};

/// What the systemd unit reads.
pub const SERVICE_CONFIG: &str = "/etc/argosy.toml";
const SERVICE_USER: &str = "argosy";
/// What the systemd unit hides, with `ProtectHome` and `PrivateTmp`.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// What it makes read-only, with `ProtectSystem`.
const READ_ONLY: [&str; 4] = ["/boot", "/efi", "/etc", "/usr"];
const CA_EXTENSION: &str = "ca.crt";
const HEADER: &str = "# `argosy config show --config FILE` lists all settings.\n\n";

/// The flags that `init` and `join` share.
#[derive(Debug, clap::Args)]
pub struct Machine {
    /// The configuration file to create. The cluster secret is stored beside it.
    #[arg(long, value_name = "FILE", default_value = SERVICE_CONFIG)]
    pub config: PathBuf,
    /// An empty data directory. Mount its disk first.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/argosy")]
    data: PathBuf,
    /// Listen address of the registry [default: 0.0.0.0:5000, or port 443 with ACME].
    #[arg(long, value_name = "ADDRESS")]
    http: Option<String>,
    /// Listen address for peers and clusterctl.
    #[arg(long, value_name = "ADDRESS", default_value = "0.0.0.0:5100")]
    grpc: String,
    /// Where peers reach this node [default: --grpc, or this machine's address].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// This node's region.
    #[arg(long)]
    region: Option<String>,
    /// This node's zone. Voters and copies are spread over zones.
    #[arg(long)]
    zone: Option<String>,
    /// Serve this PEM certificate and chain, instead of one from the cluster's CA.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Its private key.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl Machine {
    /// Whether the systemd unit will run the node.
    pub fn is_service(&self) -> bool {
        absolute(&self.config).is_ok_and(|path| path == Path::new(SERVICE_CONFIG))
    }

    /// The paths of `config` that the sandbox of the systemd unit keeps the node from using.
    pub fn blocked_paths(&self, config: &Config) -> Vec<PathBuf> {
        let is_under = |path: &Path, places: &[&str]| {
            let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
            places
                .iter()
                .any(|place| path.starts_with(place) || real.starts_with(place))
        };
        let data = &config.raw.node.data_dir;
        let files = config.tls.iter().flat_map(tls::TlsOptions::files);
        let is_blocked = |path: &PathBuf| {
            is_under(path, &HIDDEN) || (path == data && is_under(path, &READ_ONLY))
        };
        files
            .chain([data.clone()])
            .filter(|path| self.is_service() && is_blocked(path))
            .collect()
    }

    fn add_to(&self, settings: &mut Table, peers: &[String]) -> Result<(), SetupError> {
        let mut paths = vec![
            ("node", "data_dir", self.data.clone()),
            (
                "cluster",
                "secret_file",
                self.config.with_extension("secret"),
            ),
            ("cluster", "peers_file", self.config.with_extension("peers")),
        ];
        if let Some((certificate, key)) = self.tls_cert.clone().zip(self.tls_key.clone()) {
            settings.remove("acme");
            settings
                .get_mut("tls")
                .and_then(|tls| tls.as_table_mut()?.remove("hosts"));
            paths.extend([
                ("tls", "certificate_file", certificate),
                ("tls", "key_file", key),
            ]);
        }
        for (section, key, path) in paths {
            let path = absolute(path).map_err(failed)?;
            set(
                settings,
                section,
                key,
                path.to_str()
                    .ok_or_else(|| SetupError::Usage(format!("{} is not UTF-8", path.display())))?,
            );
        }
        let listen = if self.grpc.starts_with(':') {
            format!("0.0.0.0{}", self.grpc)
        } else {
            self.grpc.clone()
        };
        let advertise = match (&self.advertise, listen.parse::<SocketAddr>()) {
            (None, Ok(any)) if any.ip().is_unspecified() => {
                Some(SocketAddr::new(own_address(any.ip(), peers)?, any.port()).to_string())
            }
            (given, _) => given.clone(),
        };
        let texts = [
            ("node", "region", &self.region),
            ("node", "zone", &self.zone),
            ("http", "listen", &self.http),
            ("grpc", "listen", &Some(listen)),
            ("grpc", "advertise", &advertise),
        ];
        for (section, key, text) in texts {
            text.iter()
                .for_each(|text| set(settings, section, key, &**text));
        }
        set(settings, "cluster", "enroll", true);
        Ok(())
    }
}

/// The source address of the route to a peer, or else the machine's only address. Of several, the default route's is often
/// the public one, so the operator chooses.
fn own_address(any: IpAddr, peers: &[String]) -> Result<IpAddr, SetupError> {
    // Connecting a UDP socket sends nothing.
    let source = |peer: SocketAddr| {
        UdpSocket::bind((any, 0))
            .and_then(|socket| socket.connect(peer).and(socket.local_addr()))
            .ok()
    };
    if let Some(own) = peers
        .iter()
        .flat_map(ToSocketAddrs::to_socket_addrs)
        .flatten()
        .find_map(source)
    {
        return Ok(own.ip().to_canonical());
    }
    let is_for_containers = |name: &str| {
        ["docker", "br-", "podman", "cni", "virbr"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    let mut interfaces = if_addrs::get_if_addrs().map_err(failed)?;
    interfaces.retain(|one| {
        !one.is_loopback()
            && !one.is_link_local()
            && one.ip().is_ipv4() == any.is_ipv4()
            && !is_for_containers(&one.name)
    });
    match &Vec::from_iter(interfaces.iter().map(if_addrs::Interface::ip))[..] {
        [only] => Ok(*only),
        all => Err(SetupError::Usage(format!(
            "this machine has the addresses {all:?}; pass the one for its peers as --grpc ADDRESS:5100"
        ))),
    }
}

/// Removes what it has created, unless it is finished.
pub(super) struct Installation<'a> {
    machine: &'a Machine,
    pub(super) config: Config,
    text: String,
    created: Vec<PathBuf>,
    owns_data: bool,
}

impl<'a> Installation<'a> {
    /// Checks what it can without writing.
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
                "--config must be outside --data, to survive the loss of that disk".to_owned(),
            ));
        }
        let files = [
            &machine.config,
            &raw.cluster.secret_file,
            &raw.cluster.peers_file,
        ];
        let is_mount = |path: &Path| {
            path.is_dir()
                && SUBDIRECTORIES
                    .iter()
                    .chain(&["lost+found"])
                    .any(|name| path.ends_with(name))
        };
        let entries = fs::read_dir(data)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let taken = files
            .into_iter()
            .cloned()
            .chain(entries.filter(|path| !is_mount(path) && !path.ends_with(LOCK)));
        if let Some(path) = taken
            .into_iter()
            .find(|path| path.symlink_metadata().is_ok())
        {
            return Err(SetupError::Exists(path));
        }
        assigned::require_empty(data)?;
        security::check_files(&config)?;
        for (flag, address) in [("--http", &raw.http.listen), ("--grpc", &raw.grpc.listen)] {
            TcpListener::bind(&*preflight::reachable(address))
                .map_err(|error| SetupError::Usage(format!("{flag} {address}: {error}")))?;
        }
        Ok(Installation {
            machine,
            config,
            text,
            created: Vec::new(),
            owns_data: false,
        })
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
                // The service's user has to pass through, whatever the umask is.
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
        fs::set_permissions(&path, Permissions::from_mode(mode)).map_err(in_file)
    }

    pub(super) fn begin(&mut self, secret: &str, peers: &[String]) -> Result<(), SetupError> {
        self.write(self.config.raw.cluster.secret_file.clone(), secret, 0o600)?;
        self.write(
            self.config.raw.cluster.peers_file.clone(),
            &seeds::text(peers),
            0o644,
        )?;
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
        preflight::check(&self.config)?;
        self.owns_data = true;
        Ok(())
    }

    pub(super) fn write_authority(&mut self, pem: &str) -> Result<PathBuf, SetupError> {
        let path = self
            .config
            .raw
            .cluster
            .secret_file
            .with_extension(CA_EXTENSION);
        self.write(path.clone(), pem, 0o644).map(|()| path)
    }

    /// Checks first, because a failure would not give an existing data directory back to its owner.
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

    /// The configuration comes last, so that an interrupted `init` leaves nothing that starts.
    pub(super) fn finish(mut self) -> Result<Config, SetupError> {
        let is_for_service =
            self.machine.is_service() && run(Command::new("id").arg(SERVICE_USER)).is_ok();
        if is_for_service {
            self.give_to_service()?;
        }
        let raw = &self.config.raw;
        let has_secret = !raw.bucket.secret_access_key.0.is_empty();
        self.write(
            self.machine.config.clone(),
            &self.text.clone(),
            if has_secret { 0o600 } else { 0o644 },
        )?;
        if has_secret && is_for_service {
            run(Command::new("chown")
                .arg(format!("{SERVICE_USER}:"))
                .arg(&self.machine.config))?;
        }
        (self.created, self.owns_data) = (Vec::new(), false);
        Ok(self.config.clone())
    }
}

impl Drop for Installation<'_> {
    fn drop(&mut self) {
        if self.owns_data {
            drop(assigned::discard(&self.config.raw.node.data_dir));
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
            drop(crate::assemble::open_disk(&installation.config, &crate::host::System).unwrap());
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
        let unit = include_str!("../../../deploy/argosy.service");
        for setting in ["ProtectHome=yes", "PrivateTmp=yes", "ProtectSystem=full"] {
            assert!(unit.lines().any(|line| line == setting), "{setting}");
        }
    }

    #[test]
    fn paths_that_the_unit_hides_are_named_only_for_the_service() {
        for (config, data, count) in [
            (SERVICE_CONFIG, "/var/tmp/registry", 1),
            (SERVICE_CONFIG, "/usr/local/registry", 1),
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
