//! A minimal Kubernetes API client for nodes deployed by the Helm chart. It authenticates with the pod's service
//! account.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use http::{Method, StatusCode};
use metadata::profile::MAX_PLACE_BYTES;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use trust::web::describe;

use crate::config::Config;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(3);
/// The file in the data directory that caches the node's zone, so that the node can start while the Kubernetes API is
/// down.
const LAST_ZONE: &str = "zone";

/// An error from a request to the Kubernetes API.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The pod's service account is not mounted. The string is the name of the missing file.
    #[error(
        "failed to reach the Kubernetes API: {ACCOUNT}/{0} is missing; mount the pod's service account token"
    )]
    NoAccount(String),
    /// The API sent no usable response.
    #[error("failed to reach the Kubernetes API: {0}")]
    Unreachable(String),
    /// The API responded with this error status and message.
    #[error("the Kubernetes API responded with {0}: {1}")]
    Refused(StatusCode, String),
    /// The Secret with the cluster secret is missing while pods are running. Generating a new secret would split the
    /// cluster.
    #[error("Secret {0} is missing although pods are running; restore it")]
    SecretLost(String),
}

impl ApiError {
    /// Returns true if retrying cannot help because the resource or the permission is gone, for example after `helm
    /// uninstall`.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            ApiError::NoAccount(_)
                | ApiError::Refused(
                    StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                    _
                )
        )
    }
}

fn unreachable(error: impl std::error::Error) -> ApiError {
    ApiError::Unreachable(describe(&error))
}

async fn account(file: &str) -> Result<String, ApiError> {
    let read = tokio::fs::read_to_string(Path::new(ACCOUNT).join(file)).await;
    match read {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(ApiError::NoAccount(file.to_owned()))
        }
        Err(error) => Err(ApiError::Unreachable(format!("{ACCOUNT}/{file}: {error}"))),
    }
}

struct Api {
    client: reqwest::Client,
    origin: String,
    namespace: String,
}

impl Api {
    async fn new() -> Result<Api, ApiError> {
        let roots = reqwest::Certificate::from_pem_bundle(account("ca.crt").await?.as_bytes())
            .map_err(unreachable)?;
        let variable =
            |name| std::env::var(format!("KUBERNETES_SERVICE_{name}")).map_err(unreachable);
        let (host, port) = (variable("HOST")?, variable("PORT")?);
        Ok(Api {
            client: reqwest::Client::builder()
                .tls_certs_only(roots)
                .no_proxy()
                .timeout(TIMEOUT)
                .build()
                .map_err(unreachable)?,
            origin: if host.contains(':') {
                format!("https://[{host}]:{port}")
            } else {
                format!("https://{host}:{port}")
            },
            namespace: account("namespace").await?,
        })
    }

    /// Sends a POST request if `body` is given, and a GET request otherwise. Returns the JSON response.
    async fn call(&self, path: &str, body: Option<Value>) -> Result<Value, ApiError> {
        let method = if body.is_some() {
            Method::POST
        } else {
            Method::GET
        };
        // Read the token for each request, because the kubelet replaces it every hour.
        let request = self
            .client
            .request(method, format!("{}{path}", self.origin))
            .bearer_auth(account("token").await?);
        let request = request
            .header("content-type", "application/json")
            .body(String::from_iter(body.map(|body| body.to_string())));
        let response = request.send().await.map_err(unreachable)?;
        let status = response.status();
        let reply: Value = serde_json::from_slice(&response.bytes().await.map_err(unreachable)?)
            .map_err(unreachable)?;
        if !status.is_success() {
            return Err(ApiError::Refused(
                status,
                reply["message"].as_str().unwrap_or_default().to_owned(),
            ));
        }
        Ok(reply)
    }

    async fn stateful_set(&self, path: &str) -> Result<Value, ApiError> {
        self.call(
            &format!(
                "/apis/apps/v1/namespaces/{}/statefulsets/{path}",
                self.namespace
            ),
            None,
        )
        .await
    }
}

/// The StatefulSet of this pod.
pub(crate) struct StatefulSet {
    name: String,
    /// The part of this node's gRPC address after the pod name: the service's domain and the port.
    domain: String,
    api: OnceCell<Api>,
}

impl StatefulSet {
    pub(crate) fn of(config: &Config) -> Option<StatefulSet> {
        let name =
            Some(config.raw.kubernetes.stateful_set.clone()).filter(|name| !name.is_empty())?;
        let domain = config
            .grpc_advertise
            .split_once('.')
            .unwrap_or_default()
            .1
            .to_owned();
        Some(StatefulSet {
            name,
            domain,
            api: OnceCell::new(),
        })
    }

    pub(crate) async fn replicas(&self) -> Result<u64, ApiError> {
        let scale = self
            .api
            .get_or_try_init(Api::new)
            .await?
            .stateful_set(&format!("{}/scale", self.name))
            .await?;
        Ok(scale["spec"]["replicas"].as_u64().unwrap_or(0))
    }

    /// Returns true if the pod at `address` is removed by scaling to `replicas`. Scaling to zero only pauses the
    /// cluster, so no pod is surplus then.
    pub(crate) fn is_surplus(&self, address: &str, replicas: u64) -> bool {
        let (pod, domain) = address.split_once('.').unwrap_or_default();
        let (name, ordinal) = pod.rsplit_once('-').unwrap_or_default();
        name == self.name
            && domain == self.domain
            && replicas > 0
            && ordinal
                .parse()
                .is_ok_and(|ordinal: u64| ordinal >= replicas)
    }
}

/// Sets `node.zone` from the zone label of the Kubernetes node that runs this pod, unless a zone is already configured.
pub async fn find_zone(config: &mut Config) {
    let (machine, node) = (&config.raw.kubernetes.node_name, &mut config.raw.node);
    if machine.is_empty() || !node.zone.is_empty() {
        return;
    }
    let path = node.data_dir.join(LAST_ZONE);
    match async {
        Api::new()
            .await?
            .call(&format!("/api/v1/nodes/{machine}"), None)
            .await
    }
    .await
    {
        Ok(found) => {
            node.zone = zone_of(
                found["metadata"]["labels"]["topology.kubernetes.io/zone"]
                    .as_str()
                    .unwrap_or_default(),
            );
            if let Err(error) = storage::durable::write_file(&path, node.zone.as_bytes()) {
                tracing::warn!(%error, "failed to record the zone");
            }
        }
        Err(error) => {
            node.zone = zone_of(&std::fs::read_to_string(path).unwrap_or_default());
            tracing::warn!(%error, zone = node.zone, "failed to look up the zone; using the last known zone");
        }
    }
}

fn zone_of(label: &str) -> String {
    label
        .chars()
        .take(MAX_PLACE_BYTES)
        .map(|c| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_lowercase()
            } else {
                '-'
            }
        })
        .collect()
}

/// Creates an immutable Secret unless it exists. Fails instead if the Secret is missing while the StatefulSet
/// `needed_by` has ready pods.
pub async fn ensure_secret(
    name: &str,
    (key, value): (&str, String),
    needed_by: Option<&str>,
) -> Result<(), ApiError> {
    let api = Api::new().await?;
    let is_running =
        match futures::future::OptionFuture::from(needed_by.map(|set| api.stateful_set(set))).await
        {
            None | Some(Err(ApiError::Refused(StatusCode::NOT_FOUND, _))) => false,
            Some(set) => set?["status"]["readyReplicas"].as_u64() > Some(0),
        };
    // A dry run of the creation reveals whether the Secret exists, and needs no permission to read Secrets.
    let path = format!(
        "/api/v1/namespaces/{}/secrets{}",
        api.namespace,
        if is_running { "?dryRun=All" } else { "" }
    );
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "immutable": true, "stringData": {key: value}});
    match api.call(&path, Some(secret)).await {
        Ok(_) if is_running => Err(ApiError::SecretLost(name.to_owned())),
        Ok(_) | Err(ApiError::Refused(StatusCode::CONFLICT, _)) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_sets_pods_beyond_its_replicas_are_surplus() {
        let set = StatefulSet {
            name: "my-argosy".into(),
            domain: "peers:5100".into(),
            api: OnceCell::new(),
        };
        assert!(set.is_surplus("my-argosy-3.peers:5100", 3));
        assert!(!set.is_surplus("my-argosy-3.peers:5100", 0));
        for address in [
            "my-argosy-2.peers:5100",
            "my-argosy-3.elsewhere:5100",
            "edge-3.peers:5100",
            "10.0.0.4:5100",
        ] {
            assert!(!set.is_surplus(address, 3), "{address}");
        }
    }
}
