//! The files of a new node, and its address.

use std::fs::{self, Permissions};
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use storage::layout::assigned;
use toml::Table;

use super::{SetupError, failed};
use crate::config::shared::set;
use crate::config::{Config, RawConfig};
use crate::{preflight, security, seeds};

/// What the systemd unit reads.
pub const SERVICE_CONFIG: &str = "/etc/argosy.toml";
const SERVICE_USER: &str = "argosy";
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
                && ["lost+found", "raft", "blobs", "state", "local", "snapshots"]
                    .iter()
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
            .chain(entries.filter(|path| !is_mount(path) && !path.ends_with("lock")));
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

    fn write(&mut self, path: PathBuf, text: &str, mode: u32) -> Result<(), SetupError> {
        let in_file = |error| failed(format!("{}: {error}", path.display()));
        path.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .map_err(in_file)?;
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
        let data = &self.config.raw.node.data_dir;
        // The service's user has to pass through new parents.
        data.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .map_err(|error| failed(format!("{}: {error}", data.display())))?;
        storage::durable::create_dir(data)?;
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

    /// The configuration comes last, so that an interrupted `init` leaves nothing that starts.
    pub(super) fn finish(mut self) -> Result<Config, SetupError> {
        let raw = &self.config.raw;
        let is_for_service =
            self.machine.is_service() && run(Command::new("id").arg(SERVICE_USER)).is_ok();
        if is_for_service {
            let own = [
                &raw.node.data_dir,
                &raw.cluster.secret_file,
                &raw.cluster.peers_file,
            ];
            run(Command::new("chown")
                .args(["-RH", &format!("{SERVICE_USER}:")])
                .args(own))?;
            for path in self
                .config
                .tls
                .iter()
                .flat_map(tls::TlsOptions::files)
                .chain([raw.node.data_dir.clone()])
            {
                run(Command::new("setpriv")
                    .args(["--reuid", SERVICE_USER, "--regid", SERVICE_USER])
                    .args(["--init-groups", "test", "-r"])
                    .arg(&path))
                .map_err(|_| {
                    failed(format!(
                        "the user {SERVICE_USER}, who runs the service, cannot read {}",
                        path.display()
                    ))
                })?;
            }
        }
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
        self.created
            .iter()
            .for_each(|path| drop(fs::remove_file(path)));
        if self.owns_data {
            drop(assigned::discard(&self.config.raw.node.data_dir));
        }
    }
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
