//! `clusterctl` against the nodes.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::Result;

use super::{Cluster, node};

impl Cluster {
    /// For the first node.
    pub(crate) fn clusterctl(&self) -> Result<Command> {
        self.clusterctl_at(self.node(1).grpc)
    }

    /// Bounded, since commands that wait would outlast any fault.
    pub(crate) fn clusterctl_at(&self, grpc: SocketAddr) -> Result<Command> {
        let mut command = Command::new("timeout");
        command
            .arg("180")
            .arg(node::program("clusterctl")?)
            .args(["--endpoints", &grpc.to_string()]);
        command.arg("--secret-file").arg(self.plan.secret_file());
        Ok(command)
    }

    /// Whether the command succeeded, and all that it printed.
    pub(crate) fn ask(&self, id: u64, arguments: &[&str]) -> (bool, String) {
        match self
            .clusterctl_at(self.node(id).grpc)
            .and_then(|mut command| Ok(command.args(arguments).output()?))
        {
            Ok(output) => (
                output.status.success(),
                String::from_utf8_lossy_owned([output.stdout, output.stderr].concat()),
            ),
            Err(error) => (false, error.to_string()),
        }
    }
}
