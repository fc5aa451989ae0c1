//! The command-line flags for a new node's file locations and addresses.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf, absolute};

use toml::{Table, Value};

use super::network::{Network, ipv6_problem};
use super::{SetupError, failed};
use crate::config::shared::set;
use crate::config::{Config, RawConfig};
use crate::host::sandbox::{self, HIDDEN, READ_ONLY, RUNTIME_DIRECTORY};

/// The path of the configuration file that the systemd unit uses.
pub const SERVICE_CONFIG: &str = "/etc/argosy.toml";
const ANY_IPV4: &str = "0.0.0.0";

/// The flags that `init` and `join` share.
#[derive(Debug, clap::Args)]
pub struct Machine {
    /// The configuration file to create. The cluster secret is stored beside it.
    #[arg(long, value_name = "FILE", default_value = SERVICE_CONFIG)]
    pub config: PathBuf,
    /// An empty data directory. Mount its disk first.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/argosy")]
    data: PathBuf,
    /// Listen address of the registry [default: :5000, or :443 with ACME].
    #[arg(long, value_name = "ADDRESS")]
    http: Option<String>,
    /// Listen address for peers and clusterctl. In --grpc and --http, :PORT means all IPv4 addresses, plus all IPv6
    /// addresses if peers or clients reach the node over IPv6.
    #[arg(long, value_name = "ADDRESS", default_value = ":5100")]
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
            // This node's certificate comes from a file, so drop the ACME settings. Keep the ACME domains in
            // `tls.hosts`, because they are still the registry's host names.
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
        let Listeners {
            http,
            grpc,
            advertise,
        } = self.listeners(settings, peers)?;
        let texts = [
            ("node", "region", &self.region),
            ("node", "zone", &self.zone),
            ("http", "listen", &http),
            ("grpc", "listen", &Some(grpc)),
            ("grpc", "advertise", &advertise),
        ];
        for (section, key, text) in texts {
            text.iter()
                .for_each(|text| set(settings, section, key, &**text));
        }
        set(settings, "cluster", "enroll", true);
        Ok(())
    }

    /// Chooses the addresses that the command-line flags do not specify. The node only listens on IPv6 if its peers or
    /// its clients need that, because a firewall may cover only IPv4.
    fn listeners(&self, settings: &Table, peers: &[String]) -> Result<Listeners, SetupError> {
        let flags = [
            ("--grpc", Some(&self.grpc)),
            ("--advertise", self.advertise.as_ref()),
            ("--http", self.http.as_ref()),
        ];
        for (flag, address) in flags {
            if let Some(problem) = address.and_then(|address| ipv6_problem(address)) {
                return Err(SetupError::Usage(format!("{flag}: {problem}")));
            }
        }
        let network = Network::of_this_machine()?;
        let listen = self.grpc.parse::<SocketAddr>().ok();
        let wildcard = match self.grpc.strip_prefix(':') {
            Some(port) => port.parse().ok().map(|port| (None, port)),
            None => listen
                .filter(|any| any.ip().is_unspecified())
                .map(|any| (Some(any.ip()), any.port())),
        };
        let advertise = match (&self.advertise, wildcard) {
            (None, Some((any, port))) => {
                Some(SocketAddr::new(network.own_address(any, peers)?, port).to_string())
            }
            (given, _) => given.clone(),
        };
        let has_ipv6_peers = network.needs_ipv6(advertise.as_ref().unwrap_or(&self.grpc));
        let setting = |section: &str, key: &str| settings.get(section)?.get(key);
        let hosts = setting("tls", "hosts")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let has_ipv6_clients = has_ipv6_peers
            || hosts
                .filter_map(Value::as_str)
                .any(|host| host.parse::<Ipv6Addr>().is_ok());
        let http = match &self.http {
            Some(given) => Some(with_wildcard(given, has_ipv6_clients)),
            // Change only the host and keep the port, because ACME or the join token may have set a non-default port.
            None if has_ipv6_clients => {
                let default = RawConfig::default().http.listen;
                let listen = setting("http", "listen")
                    .and_then(Value::as_str)
                    .unwrap_or(&default);
                listen
                    .strip_prefix(ANY_IPV4)
                    .map(|port| with_wildcard(port, true))
            }
            None => None,
        };
        Ok(Listeners {
            http,
            grpc: with_wildcard(&self.grpc, has_ipv6_peers),
            advertise,
        })
    }
}

/// The addresses to write into the configuration. `None` leaves a setting as it is.
struct Listeners {
    http: Option<String>,
    grpc: String,
    advertise: Option<String>,
}

/// Adds the wildcard host to an address that has only a port. A socket on `[::]` accepts IPv4 connections too, unless
/// the sysctl `net.ipv6.bindv6only` is set.
fn with_wildcard(listen: &str, is_ipv6: bool) -> String {
    if !listen.starts_with(':') {
        listen.to_owned()
    } else if is_ipv6 {
        format!("[::]{listen}")
    } else {
        format!("{ANY_IPV4}{listen}")
    }
}
