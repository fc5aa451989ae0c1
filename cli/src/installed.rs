//! Finds the credentials of a node on this machine: either the systemd service, or a node started without a
//! configuration file.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The service's configuration file, written by `argosy init` and `argosy join`.
pub(crate) const CONFIG: &str = "/etc/argosy.toml";
const SECRET: &str = "/etc/argosy.secret";
const PEERS: &str = "/etc/argosy.peers";
/// The admin socket of the node that `deploy/argosy.service` runs.
pub(crate) const SOCKET: &str = "/run/argosy/admin.sock";
/// The secret file of a node started without a configuration file, relative to the node's working directory.
pub(crate) const OWN_SECRET: &str = "argosy-data/secret";
const OWN_LOCK: &str = "argosy-data/lock";

pub(crate) fn is_installed() -> bool {
    Path::new(CONFIG).exists() || Path::new(SOCKET).exists()
}

/// Returns the secret file of a node started in this directory without a configuration file.
///
/// If the systemd service is installed too, the file is used only while the node that created it is running. Otherwise
/// a secret left over from a trial run would take precedence over the service's credentials.
pub(crate) fn own_secret() -> Option<&'static Path> {
    let is_running = || File::open(OWN_LOCK).is_ok_and(|lock| lock.try_lock_shared().is_err());
    Some(Path::new(OWN_SECRET)).filter(|path| path.exists() && (!is_installed() || is_running()))
}

/// Returns the secret file that a node has generated in Argosy's container image, if this process runs there.
pub(crate) fn container_secret() -> Option<&'static Path> {
    std::env::var_os("ARGOSY_IN_CONTAINER")?;
    Some(Path::new("/data/secret")).filter(|path| path.exists())
}

/// Returns the service's admin socket. Returns `None` if it does not exist, or if it was left behind by a killed node.
pub(crate) fn socket() -> Option<&'static Path> {
    let is_stale = || {
        UnixStream::connect(SOCKET).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    Some(Path::new(SOCKET)).filter(|path| path.exists() && !is_stale())
}

/// Returns the path of the service's secret file, if the current user can read it.
pub(crate) fn secret() -> Option<&'static Path> {
    File::open(SECRET).ok().map(|_| Path::new(SECRET))
}

/// Returns the member addresses that the service last saved to its peers file.
pub(crate) fn peers() -> Vec<String> {
    input::peers::parse(&input::peers::load(Path::new(PEERS)).unwrap_or_default())
}
