//! The nodes of this machine: the service, and one that was started without configuration.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::Path;

/// What `argosy init` and `argosy join` write for the service.
pub(crate) const CONFIG: &str = "/etc/argosy.toml";
const SECRET: &str = "/etc/argosy.secret";
const PEERS: &str = "/etc/argosy.peers";
/// Of a node that `deploy/argosy.service` runs.
pub(crate) const SOCKET: &str = "/run/argosy/admin.sock";
/// In the data directory of a node that was started without configuration, below where it was started.
pub(crate) const OWN_SECRET: &str = "argosy-data/secret";
const OWN_LOCK: &str = "argosy-data/lock";

pub(crate) fn is_installed() -> bool {
    Path::new(CONFIG).exists() || Path::new(SOCKET).exists()
}

/// On an installed machine it counts only while its node runs: a forgotten trial must not hide the service.
pub(crate) fn own_secret() -> Option<&'static Path> {
    let is_running = || File::open(OWN_LOCK).is_ok_and(|lock| lock.try_lock_shared().is_err());
    Some(Path::new(OWN_SECRET)).filter(|path| path.exists() && (!is_installed() || is_running()))
}

/// Unless a killed node has left it behind.
pub(crate) fn socket() -> Option<&'static Path> {
    let is_stale = || {
        UnixStream::connect(SOCKET).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    Some(Path::new(SOCKET)).filter(|path| path.exists() && !is_stale())
}

/// The service's secret, if this user may read it.
pub(crate) fn secret() -> Option<&'static Path> {
    File::open(SECRET).ok().map(|_| Path::new(SECRET))
}

/// The members that the service knew last.
pub(crate) fn peers() -> Vec<String> {
    input::peers::parse(&input::peers::load(Path::new(PEERS)).unwrap_or_default())
}
