//! The local socket: whoever may read this node's secret gets what `clusterctl` needs there, and has to name nothing.
//!
//! It serves no commands. `clusterctl` asks every node by itself, so it is given a certificate and the addresses of all.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use consensus::RaftNode;
use prost::Message as _;
use proto::admin::LocalAccess;
use runtime::Shutdown;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use trust::{Bearer, Credentials, LiveCredentials};

use crate::config::Config;
use crate::host::address;
use crate::startup_error::StartupError;

/// After a failed accept: without file descriptors the next one would fail at once.
const PAUSE: Duration = Duration::from_millis(50);

/// Listens, and answers nobody yet.
pub(crate) struct LocalSocket {
    listener: UnixListener,
    /// The addresses at which `clusterctl` reaches this node.
    own_endpoints: Vec<String>,
}

impl LocalSocket {
    /// Returns `None` when the configuration names no socket. `loopback` is the gRPC server's additional address.
    ///
    /// # Errors
    /// It cannot be made, or something else is in its place.
    pub(crate) fn open(
        config: &Config,
        loopback: Option<std::net::SocketAddr>,
    ) -> Result<Option<LocalSocket>, StartupError> {
        let path = &config.raw.grpc.socket_file;
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let listener = bind(path).map_err(|source| StartupError::Listen {
            key: "grpc.socket_file",
            address: path.display().to_string(),
            source,
        })?;
        Ok(Some(LocalSocket {
            listener,
            own_endpoints: address::local_endpoints(config, loopback),
        }))
    }

    /// Answers one caller after the other until the node stops. An answer fits into the socket's buffer, so nobody is waited for.
    pub(crate) fn serve(self, raft: &Arc<RaftNode>, own: &LiveCredentials, work: &Shutdown) {
        let (raft, own_endpoints) = (raft.clone(), self.own_endpoints.clone());
        let endpoints = move || {
            let status = raft.status();
            let others = status
                .members
                .into_iter()
                .filter(|member| member.node != status.node);
            own_endpoints
                .iter()
                .cloned()
                .chain(others.map(|member| member.grpc_address))
                .collect()
        };
        self.serve_with(endpoints, own.clone(), work);
    }

    /// [`LocalSocket::serve`] for a node without Raft.
    pub(crate) fn serve_with(
        self,
        endpoints: impl Fn() -> Vec<String> + Send + Sync + 'static,
        own: LiveCredentials,
        work: &Shutdown,
    ) {
        let answering = async move {
            loop {
                if let Err(error) = self.answer_next(&endpoints, &own).await {
                    tracing::warn!(%error, "failed to serve a request on the local socket");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        };
        let answering = work.token().run_until_cancelled_owned(answering);
        drop(work.spawn("serve the local admin socket", answering));
    }

    async fn answer_next(
        &self,
        endpoints: &impl Fn() -> Vec<String>,
        own: &LiveCredentials,
    ) -> io::Result<()> {
        let (mut caller, _) = self.listener.accept().await?;
        check_user(&caller)?;
        let own = own.get();
        let given = match &own.secret {
            Some(secret) => {
                Credentials::issue(secret, Bearer::Operator).map_err(io::Error::other)?
            }
            // Nobody here signs for an operator's own authority, and the caller may read these files anyway.
            None => Credentials::clone(&own),
        };
        let access = LocalAccess {
            endpoints: endpoints(),
            authorities_pem: given.authorities_pem,
            certificate_pem: given.certificate_pem,
            key_pem: given.key_pem,
        };
        match caller.write_all(&access.encode_to_vec()).await {
            // `clusterctl` and a starting node connect and leave, to see whether the socket is stale.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }
}

/// Takes the place of a socket on which nobody listens any more, and of nothing else.
fn bind(path: &Path) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// The kernel says who calls. The mode of the file is not enough: it is set a moment after the socket listens.
fn check_user(caller: &UnixStream) -> io::Result<()> {
    let user = caller.peer_cred()?.uid();
    match user == 0 || user == rustix::process::geteuid().as_raw() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "user {user} is neither root nor the user running this node"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use trust::ClusterSecret;

    use super::*;

    #[tokio::test]
    async fn a_caller_that_leaves_at_once_is_no_failure() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("admin.sock");
        let socket = LocalSocket {
            listener: bind(&path).unwrap(),
            own_endpoints: vec![String::new()],
        };
        let own = Credentials::issue(&ClusterSecret::generate(), Bearer::Node(1)).unwrap();
        let own = LiveCredentials::new(own).unwrap();

        drop(UnixStream::connect(&path).await.unwrap());
        socket.answer_next(&Vec::new, &own).await.unwrap();
    }
}
