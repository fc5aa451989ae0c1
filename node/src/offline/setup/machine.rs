//! The command-line flags for a new node's file locations and addresses.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf, absolute};

use toml::Table;

use super::{SetupError, failed};
use crate::config::Config;
use crate::config::shared::set;
use crate::services::sandbox::{self, HIDDEN, READ_ONLY, RUNTIME_DIRECTORY};

/// The path of the configuration file that the systemd unit uses.
pub const SERVICE_CONFIG: &str = "/etc/argosy.toml";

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
    /// The private key for --tls-cert.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl Machine {
    /// Whether the systemd unit will run the node.
    pub fn is_service(&self) -> bool {
        absolute(&self.config).is_ok_and(|path| path == Path::new(SERVICE_CONFIG))
    }

    /// Returns the configured paths that the node could not use inside the sandbox of the systemd unit.
    pub fn blocked_paths(&self, config: &Config) -> Vec<PathBuf> {
        let is_under = |path: &Path, places: &[&str]| {
            let real = sandbox::resolve(path);
            places
                .iter()
                .any(|place| path.starts_with(place) || real.starts_with(place))
        };
        let data = &config.raw.node.data_dir;
        let files = config.tls.iter().flat_map(tls::TlsOptions::files);
        let is_blocked = |path: &PathBuf| {
            let is_unfit = is_under(path, &READ_ONLY) || is_under(path, &[RUNTIME_DIRECTORY]);
            is_under(path, &HIDDEN) || (path == data && is_unfit)
        };
        files
            .chain([data.clone()])
            .filter(|path| self.is_service() && is_blocked(path))
            .collect()
    }

    pub(super) fn region(&self) -> &str {
        self.region.as_deref().unwrap_or_default()
    }

    pub(super) fn add_to(&self, settings: &mut Table, peers: &[String]) -> Result<(), SetupError> {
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
            // The registry keeps its names, although this node's certificate comes from a file.
            let acme = settings.remove("acme");
            if let Some(domains) = acme.as_ref().and_then(|acme| acme.get("domains")) {
                set(settings, "tls", "hosts", domains.clone());
            }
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

/// Returns the IP address to advertise: the source address of the route to a peer, or else the machine's only address.
/// If there are several, the operator must choose, because the default route often uses the public address.
fn own_address(any: IpAddr, peers: &[String]) -> Result<IpAddr, SetupError> {
    // Connecting a UDP socket selects the source address without sending a packet.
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
            "this machine has the addresses {all:?}; choose the address that other nodes should \
             connect to, and pass it as --grpc ADDRESS:5100"
        ))),
    }
}
