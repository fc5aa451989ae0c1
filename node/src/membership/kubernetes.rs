//! A minimal Kubernetes API client for nodes deployed by the Helm chart. It authenticates with the pod's service
//! account.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::{Method, StatusCode};
use metadata::profile::MAX_PLACE_BYTES;
use parking_lot::Mutex;
use runtime::{Age as _, Clock};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use trust::web::describe;

use crate::config::Config;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long refusals must last before a stopping pod believes them. An API server that restarts refuses requests until
/// it has loaded the roles.
const REFUSALS_MAX: Duration = Duration::from_secs(30);
/// How far the API server's clock may be ahead of this node's.
const SKEW_MAX: Duration = Duration::from_secs(60);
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
    /// Returns true if the API says that the resource or the permission is gone, as it does after `helm uninstall` or a
    /// forced deletion of the pod.
    fn is_refusal(&self) -> bool {
        matches!(
            self,
            ApiError::Refused(
                StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                _
            )
        )
    }
}

/// What a stopping pod has learnt about its StatefulSet.
#[derive(Debug)]
pub(crate) enum Scale {
    /// The latest number that the API has given. It outlasts failed requests, such as those with an expired token.
    Replicas(u64),
    /// The API has refused every request for [`REFUSALS_MAX`], so the pod or its StatefulSet is gone.
    Refused(ApiError),
    /// No request has succeeded yet, and a later one may.
    Unknown(ApiError),
}

/// What the API has answered since the pod was told to stop.
#[derive(Default)]
struct Answers {
    replicas: Option<u64>,
    /// The time since which the API has refused every request.
    refused_since: Option<Instant>,
}

impl Answers {
    /// Classifies a response. `is_expired` says that the request carried an expired token.
    fn judge(&mut self, replicas: Result<u64, ApiError>, is_expired: bool) -> Scale {
        // The kubelet does not renew a terminating pod's token, so its refusal says nothing about the pod.
        let is_refusal = !is_expired && replicas.as_ref().is_err_and(ApiError::is_refusal);
        let since = is_refusal.then(|| self.refused_since.unwrap_or_else(runtime::now));
        self.refused_since = since;
        match replicas {
            Ok(replicas) => Scale::Replicas(*self.replicas.insert(replicas)),
            Err(error) if since.is_some_and(|since| since.age() >= REFUSALS_MAX) => {
                Scale::Refused(error)
            }
            Err(error) => self.replicas.map_or(Scale::Unknown(error), Scale::Replicas),
        }
    }
}

/// Returns true if the service account's token expires within [`SKEW_MAX`] of `now_ms`, or has expired.
fn is_expired(token: &str, now_ms: u64) -> bool {
    let expiry = || {
        let claims = BASE64_URL_SAFE_NO_PAD
            .decode(token.split('.').nth(1)?)
            .ok()?;
        serde_json::from_slice::<Value>(&claims).ok()?["exp"].as_u64()
    };
    expiry().is_some_and(|seconds| seconds <= now_ms / 1000 + SKEW_MAX.as_secs())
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
        // Read the token for each request, because the kubelet replaces it every hour until the pod terminates.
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
    clock: Clock,
    answers: Mutex<Answers>,
}

impl StatefulSet {
    pub(crate) fn of(config: &Config, clock: &Clock) -> Option<StatefulSet> {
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
            clock: clock.clone(),
            answers: Mutex::default(),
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

    /// Like [`StatefulSet::replicas`], for a pod that has been told to stop and that asks repeatedly.
    pub(crate) async fn scale_while_stopping(&self) -> Scale {
        let replicas = self.replicas().await;
        let token = account("token").await.unwrap_or_default();
        let is_expired = is_expired(&token, self.clock.unix_ms());
        self.answers.lock().judge(replicas, is_expired)
    }

    /// Returns the ordinal of the pod at `address`, or `None` if no pod of this StatefulSet has that address.
    pub(crate) fn ordinal(&self, address: &str) -> Option<u64> {
        let (pod, domain) = address.split_once('.')?;
        let (name, ordinal) = pod.rsplit_once('-')?;
        let ordinal = ordinal.parse().ok();
        ordinal.filter(|_| name == self.name && domain == self.domain)
    }

    /// Returns true if the pod at `address` is removed by scaling to `replicas`. Scaling to zero only pauses the
    /// cluster, so no pod is surplus then.
    pub(crate) fn is_surplus(&self, address: &str, replicas: u64) -> bool {
        replicas > 0 && self.ordinal(address) >= Some(replicas)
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
    use std::assert_matches;

    use super::*;

    /// Makes one request every ten seconds, and returns which of them end the wait. Status 0 is no response.
    async fn dismissals(statuses: &[u16], is_expired: bool) -> Vec<bool> {
        let (mut answers, mut found) = (Answers::default(), Vec::new());
        for status in statuses {
            let replicas = match StatusCode::from_u16(*status) {
                Ok(StatusCode::OK) => Ok(3),
                Ok(status) => Err(ApiError::Refused(status, String::new())),
                Err(_) => Err(ApiError::Unreachable(String::new())),
            };
            let scale = answers.judge(replicas, is_expired);
            found.push(matches!(scale, Scale::Refused(_)));
            tokio::time::advance(Duration::from_secs(10)).await;
        }
        found
    }

    #[tokio::test(start_paused = true)]
    async fn only_thirty_seconds_of_refusals_of_a_valid_token_end_the_wait() {
        let lasting = [401, 403, 404, 401];
        assert_eq!(
            dismissals(&lasting, false).await,
            [false, false, false, true]
        );
        assert_eq!(dismissals(&lasting, true).await, [false; 4]);
        for interruption in [200, 500, 0] {
            let statuses = [403, 403, interruption, interruption, 403, 403, 403];
            assert_eq!(dismissals(&statuses, false).await, [false; 7]);
        }
    }

    #[test]
    fn a_scale_down_outlasts_the_token() {
        let expired = || Err(ApiError::Refused(StatusCode::UNAUTHORIZED, String::new()));
        let mut answers = Answers::default();
        assert_matches!(answers.judge(expired(), true), Scale::Unknown(_));
        answers.judge(Ok(3), false);
        assert_matches!(answers.judge(expired(), true), Scale::Replicas(3));
    }

    #[test]
    fn a_token_counts_as_expired_from_a_minute_before_its_end() {
        let token = format!("a.{}.c", BASE64_URL_SAFE_NO_PAD.encode(r#"{"exp":1000}"#));
        assert!(!is_expired(&token, 939_000) && is_expired(&token, 940_000));
        assert!(!is_expired("opaque", 2_000_000));
    }

    #[test]
    fn only_this_sets_pods_beyond_its_replicas_are_surplus() {
        let set = StatefulSet {
            name: "my-argosy".into(),
            domain: "peers:5100".into(),
            api: OnceCell::new(),
            clock: Clock::default(),
            answers: Mutex::default(),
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
