//! `cluster.enroll` and `[kubernetes]`.

use serde::{Deserialize, Serialize};

use super::RawConfig;
use super::check::{ConfigError, invalid};
use super::values::file;

/// `[kubernetes]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesSection {
    /// Pods beyond its replicas leave the cluster; empty: none.
    pub stateful_set: String,
    /// The machine whose zone label is the default of `node.zone`; empty: none.
    pub node_name: String,
}

/// Returns the addresses of the other listed members.
pub(super) fn check(raw: &RawConfig) -> Result<Vec<String>, ConfigError> {
    for (key, name) in [
        ("stateful_set", &raw.kubernetes.stateful_set),
        ("node_name", &raw.kubernetes.node_name),
    ] {
        if !name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        {
            return invalid("kubernetes", key, "is not the name of a Kubernetes object");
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
