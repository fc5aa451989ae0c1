//! How this node proves who it is: from the secret of its cluster, or with an operator's own certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use proto::join::RedeemRequest;
use proto::join::join_client::JoinClient;
use tonic::{Code, Status};
use trust::{
    ANY_NODE, Bearer, ClusterSecret, Credentials, Dialer, JoinToken, LiveCredentials, TrustError,
};

use crate::config::Config;
use crate::startup_error::StartupError;

/// In the data directory of a node that was told of no other secret.
pub(crate) const OWN_SECRET: &str = "secret";

/// How often all nodes of a token are asked before the new node gives up; the cluster may have no leader for a moment.
const ROUNDS: usize = 10;
const PAUSE: Duration = Duration::from_secs(1);
/// How long one of them may take.
const ANSWER_TIME: Duration = Duration::from_secs(8);

/// Reads or makes it, or asks the cluster for it. The data directory exists and is called `disk_id`.
///
/// # Errors
/// A file cannot be read, is no secret or certificate, or is another node's; or there is no secret.
pub(crate) async fn of(config: &Config, disk_id: &str) -> Result<LiveCredentials, StartupError> {
    let credentials = match has_own_authority(config) {
        true => own_certificates(config)?,
        false => issue(config, &secret_of(config, disk_id).await?)?,
    };
    Ok(LiveCredentials::new(credentials)?)
}

/// Credentials for a command that calls other nodes. With a secret they are an operator's, which still work after this
/// node was removed.
pub(crate) fn of_operator(config: &Config) -> Result<Credentials, StartupError> {
    if has_own_authority(config) {
        return own_certificates(config);
    }
    let secret = ClusterSecret::load(&secret_file(config, &config.raw.node.data_dir))?;
    Ok(Credentials::issue(&secret, Bearer::Operator)?)
}

/// What the files say now; `None` when that is what this node has already.
///
/// # Errors
/// A file cannot be read or is not what it should be, or the certificate is another node's.
pub(crate) fn changed(
    config: &Config,
    current: &Credentials,
) -> Result<Option<Credentials>, StartupError> {
    if has_own_authority(config) {
        return Ok(Some(own_certificates(config)?).filter(|read| read != current));
    }
    let secret = ClusterSecret::load(&secret_file(config, &config.raw.node.data_dir))?;
    match current.secret.as_ref() == Some(&secret) {
        true => Ok(None),
        false => Ok(Some(issue(config, &secret)?)),
    }
}

/// Where this node, whose data is in `data`, has the secret of its cluster.
pub fn secret_file(config: &Config, data: &Path) -> PathBuf {
    let named = &config.raw.cluster.secret_file;
    match named.as_os_str().is_empty() {
        true => data.join(OWN_SECRET),
        false => named.clone(),
    }
}

/// Whether an operator's own authority takes the place of a secret.
pub(crate) fn has_own_authority(config: &Config) -> bool {
    !config.raw.grpc.authorities_file.as_os_str().is_empty()
}

/// What this node proves itself with when this is the secret.
///
/// # Errors
/// The cryptographic library failed.
pub(crate) fn issue(config: &Config, secret: &ClusterSecret) -> Result<Credentials, TrustError> {
    Credentials::issue(secret, Bearer::Node(config.raw.node.id))
}

fn own_certificates(config: &Config) -> Result<Credentials, StartupError> {
    let grpc = &config.raw.grpc;
    let loaded = Credentials::load(
        &grpc.authorities_file,
        &grpc.certificate_file,
        &grpc.key_file,
    )?;
    match loaded.bearer()? {
        bearer if bearer == Bearer::Node(config.raw.node.id) => Ok(loaded),
        other => Err(StartupError::NotOurs(other)),
    }
}

/// Whether a node with this configuration finds a secret, or makes one, or needs none.
///
/// # Errors
/// [`StartupError::NoSecret`], with which it would not start.
pub fn check(config: &Config) -> Result<(), StartupError> {
    let (grpc, cluster) = (&config.raw.grpc, &config.raw.cluster);
    let is_named = [
        &grpc.authorities_file,
        &cluster.secret_file,
        &cluster.join_token_file,
    ]
    .iter()
    .any(|file| !file.as_os_str().is_empty());
    let is_alone = cluster.members.len() <= 1 && !cluster.wait_for_init;
    match is_named || is_alone || config.raw.node.data_dir.join(OWN_SECRET).exists() {
        true => Ok(()),
        false => Err(StartupError::NoSecret),
    }
}

/// Reads the files that a start would read, without creating a secret or redeeming a token.
pub(crate) fn check_files(config: &Config) -> Result<(), StartupError> {
    check(config)?;
    let cluster = &config.raw.cluster;
    let file = secret_file(config, &config.raw.node.data_dir);
    if has_own_authority(config) {
        LiveCredentials::new(own_certificates(config)?)?;
    } else if let Some(token) = pending_token(config)? {
        trust::Invitation::read(&token).map_err(|error| StartupError::Join(error.to_string()))?;
    } else if !cluster.secret_file.as_os_str().is_empty() || file.exists() {
        ClusterSecret::load(&file)?;
    } else if !cluster.join_token_file.as_os_str().is_empty() {
        read_token(&cluster.join_token_file, config.raw.node.id)?;
    }
    Ok(())
}

/// The token that `argosy join` left in place of the secret, because no member was running yet.
pub(crate) fn pending_token(config: &Config) -> Result<Option<String>, TrustError> {
    let cluster = &config.raw.cluster;
    let text = cluster
        .enroll
        .then(|| JoinToken::load(&cluster.secret_file))
        .transpose()?;
    Ok(text.filter(|text| trust::Invitation::is_token(text)))
}

fn read_token(file: &Path, node: u64) -> Result<(String, JoinToken), StartupError> {
    let text = JoinToken::load(file)?;
    let token = JoinToken::read(&text).map_err(|error| StartupError::Join(error.to_string()))?;
    if token.node != node {
        let of = token.node;
        return Err(StartupError::Join(format!(
            "the join token is for node {of}, this is node {node}"
        )));
    }
    Ok((text, token))
}

async fn secret_of(config: &Config, disk_id: &str) -> Result<ClusterSecret, StartupError> {
    check(config)?;
    let raw = &config.raw;
    let file = secret_file(config, &raw.node.data_dir);
    // One of its own counts whatever the node was told since: it was a cluster of one, or it joined.
    if !raw.cluster.secret_file.as_os_str().is_empty() || file.exists() {
        return Ok(ClusterSecret::load(&file)?);
    }
    if !raw.cluster.join_token_file.as_os_str().is_empty() {
        let secret = join(&raw.cluster.join_token_file, raw.node.id, disk_id).await?;
        secret.save(&file)?;
        return Ok(secret);
    }
    Ok(ClusterSecret::load_or_create(&file)?)
}

/// Gives the token back for the secret. The name of the data directory makes it a request that may be repeated: by a node
/// that got no answer, or lost it in a crash, and by nobody else.
async fn join(file: &Path, node: u64, disk_id: &str) -> Result<ClusterSecret, StartupError> {
    let (text, token) = read_token(file, node)?;
    let request = RedeemRequest {
        token: text,
        disk_id: disk_id.to_owned(),
    };
    let mut last = String::new();
    for round in 0..ROUNDS {
        if round > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        for address in &token.addresses {
            match redeem(&token.authority_pem, address, &request).await {
                Ok(secret) => return ClusterSecret::parse(&secret).map_err(StartupError::Join),
                Err(status) if may_pass(&status) => {
                    last = format!("{address}: {}", status.message());
                    tracing::warn!(
                        address,
                        error = status.message(),
                        "failed to join the cluster through this address"
                    );
                }
                Err(status) => {
                    return Err(StartupError::Join(format!(
                        "{address}: {}",
                        status.message()
                    )));
                }
            }
        }
    }
    Err(StartupError::Join(last))
}

/// Nobody answered, or nobody knew enough.
pub(crate) fn may_pass(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
    )
}

pub(crate) async fn redeem(
    authority_pem: &str,
    address: &str,
    request: &RedeemRequest,
) -> Result<String, Status> {
    let unreachable = |error: tonic::transport::Error| {
        let mut status = Status::unavailable(trust::no_connection(&error));
        status.set_source(std::sync::Arc::new(error));
        status
    };
    let endpoint = Dialer::joining(authority_pem)
        .endpoint(address, ANY_NODE)
        .map_err(unreachable)?;
    let channel = endpoint
        .connect_timeout(ANSWER_TIME)
        .connect()
        .await
        .map_err(unreachable)?;
    let mut request = tonic::Request::new(request.clone());
    request.set_timeout(ANSWER_TIME);
    let reply = JoinClient::new(channel).redeem(request).await?;
    Ok(reply.into_inner().secret)
}
