//! The configuration of automatic cluster membership: `cluster.enroll` and the `[kubernetes]` section.

use serde::{Deserialize, Serialize};

use super::RawConfig;
use super::error::{ConfigError, invalid};
use super::values::file;

/// The `[kubernetes]` section of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesSection {
    /// The name of the StatefulSet that runs the nodes. If it is set, pods leave the cluster when the StatefulSet is
    /// scaled down.
    pub stateful_set: String,
    /// The name of the Kubernetes node that runs this pod. If it is set, that node's zone label is the default for
    /// `node.zone`.
    pub node_name: String,
}

/// Validates the enrolment and Kubernetes settings. Returns the gRPC addresses of the other nodes in `cluster.members`.
pub(super) fn check(raw: &RawConfig) -> Result<Vec<String>, ConfigError> {
    for (key, name) in [
        ("stateful_set", &raw.kubernetes.stateful_set),
        ("node_name", &raw.kubernetes.node_name),
    ] {
        if !name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        {
            return invalid(
                "kubernetes",
                key,
                "the value is not the name of a Kubernetes object; use only letters, digits, dots \
                 and hyphens",
            );
        }
    }
    let cluster = &raw.cluster;
    if cluster.enroll && file(&cluster.secret_file).is_none() {
        return invalid("cluster", "enroll", "needs cluster.secret_file");
    } else if cluster.enroll && cluster.members.is_empty() && file(&cluster.peers_file).is_none() {
        return invalid(
            "cluster",
            "enroll",
            "needs cluster.members or cluster.peers_file",
        );
    }
    Ok(cluster
        .members
        .iter()
        .filter(|member| member.id != raw.node.id)
        .map(|member| member.grpc.clone())
        .collect())
}
