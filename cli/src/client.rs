//! Reaching a node.

mod endpoints;
pub(crate) mod server;

use std::time::Duration;

use futures::future::join_all;
use proto::admin::access_client::AccessClient;
use proto::admin::admin_client::AdminClient;
use proto::admin::audit_client::AuditClient;
use proto::admin::backup_client::BackupClient;
use proto::admin::content_client::ContentClient;
use proto::admin::events_client::EventsClient;
use proto::admin::gc_client::GcClient;
use proto::admin::heal_client::HealClient;
use proto::admin::images_client::ImagesClient;
use proto::admin::placement_client::PlacementClient;
use proto::admin::remotes_client::RemotesClient;
use proto::admin::snapshot_client::SnapshotClient;
use proto::admin::{Member, StatusReply, StatusRequest, WhoAmIRequest};
use proto::blob::blob_service_client::BlobServiceClient;
use proto::error_code;
use tokio::time::{Instant, sleep};
use tonic::Code;
use tonic::body::Body;
use tonic::transport::Channel;

pub(crate) use self::endpoints::Endpoints;

/// For the services that a login can reach too.
pub(crate) type Connection =
    tower::util::BoxCloneService<http::Request<Body>, http::Response<Body>, tower::BoxError>;

/// Time to say how a node is, which needs no other. It waits up to ten seconds for a disk that hangs.
const STATUS_TIME: Duration = Duration::from_secs(15);
/// Time for other answers. A node waits up to ten seconds for a quorum, for some of them twice, and then says what is missing.
const ANSWER_TIME: Duration = Duration::from_secs(30);
/// How long an election is waited for by commands that have no time of their own.
pub(crate) const ELECTION_TIME: Duration = Duration::from_secs(60);
/// Between two attempts at a change.
const PAUSE: Duration = Duration::from_secs(1);

/// The largest manifest with a batch of others.
pub(crate) const REPLY_MAX_BYTES: usize = 16 << 20;

/// Why a command did not do what it should.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// An argument cannot be meant.
    #[error("{0}")]
    Usage(String),
    /// No endpoint answered.
    #[error("no node could be reached: {0}")]
    Unreachable(String),
    /// The command needs every node, and one of them did not answer.
    #[error("node {0} is unreachable, and this command needs every node: {1}")]
    NodeUnreachable(u64, String),
    /// A node answered with an error.
    #[error("{0}")]
    Refused(String),
    /// The change was not made, because it would cause harm that the user has not accepted with `--yes`.
    #[error("{0}")]
    Harm(String),
    /// One object of a backup store cannot be read, while others can.
    #[error("{0}")]
    Unreadable(String),
    /// A backup store has no space left.
    #[error("{0}")]
    Full(String),
    /// The request names a node that was removed from the cluster.
    #[error("{0}")]
    NodeRemoved(String),
    /// A node could not do it now.
    #[error("{0}")]
    Unavailable(String),
    /// The node waits for work that is still running, and has changed nothing.
    #[error("{0}")]
    Pending(String),
    /// Somebody else changes the same at this moment.
    #[error("{0}")]
    Busy(String),
    /// A node does not take who asks for an operator of its cluster.
    #[error("{0}")]
    Denied(String),
    /// No failure: the command has printed its plan, and ends there.
    #[error("dry run: nothing was changed")]
    DryRun,
}

impl CommandError {
    /// Whether the same may succeed in a moment, for example because a leader is elected.
    pub(crate) fn may_pass(&self) -> bool {
        match self {
            CommandError::Unreachable(_)
            | CommandError::NodeUnreachable(..)
            | CommandError::Unavailable(_) => true,
            CommandError::Usage(_)
            | CommandError::Refused(_)
            | CommandError::Harm(_)
            | CommandError::Unreadable(_)
            | CommandError::Full(_)
            | CommandError::NodeRemoved(_)
            | CommandError::Busy(_)
            | CommandError::Pending(_)
            | CommandError::Denied(_)
            | CommandError::DryRun => false,
        }
    }

    /// The documented exit code.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            CommandError::Refused(_)
            | CommandError::Harm(_)
            | CommandError::Unreadable(_)
            | CommandError::Full(_)
            | CommandError::Unavailable(_)
            | CommandError::NodeRemoved(_)
            | CommandError::Busy(_)
            | CommandError::Pending(_)
            | CommandError::Denied(_) => 1,
            CommandError::DryRun => 0,
            CommandError::Usage(_) => 2,
            CommandError::Unreachable(_) | CommandError::NodeUnreachable(..) => 3,
        }
    }
}

impl From<tonic::Status> for CommandError {
    fn from(status: tonic::Status) -> CommandError {
        let message = status.message().to_owned();
        let code = status.metadata().get(error_code::KEY);
        match code.and_then(|code| code.to_str().ok()) {
            Some(error_code::NODE_REMOVED) => return CommandError::NodeRemoved(message),
            Some(error_code::HARM) => return CommandError::Harm(message),
            Some(error_code::PENDING) => return CommandError::Pending(message),
            Some(server::UNREACHABLE) => return CommandError::Unreachable(message),
            _ => {}
        }
        match status.code() {
            // Not the leader, and no other one is known: `FailedPrecondition` is of requests that no leader would do.
            // `Unknown` is a connection that broke, or a change that nobody knows the end of.
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                CommandError::Unavailable(message)
            }
            Code::Unimplemented if message.is_empty() => {
                CommandError::Refused("this node is too old for this command".to_owned())
            }
            Code::Aborted => CommandError::Busy(message),
            Code::Unauthenticated | Code::PermissionDenied => CommandError::Denied(message),
            _ => CommandError::Refused(message),
        }
    }
}

impl From<archive::ArchiveError> for CommandError {
    fn from(error: archive::ArchiveError) -> CommandError {
        CommandError::Refused(error.to_string())
    }
}

/// Administration of the first endpoint that answers.
pub(crate) async fn connect(endpoints: &Endpoints) -> Result<AdminClient<Channel>, CommandError> {
    endpoints.channel().await.map(AdminClient::new)
}

/// Garbage collection as the first endpoint that answers sees it.
pub(crate) async fn gc(endpoints: &Endpoints) -> Result<GcClient<Connection>, CommandError> {
    endpoints.connection().await.map(GcClient::new)
}

/// Accounts and permissions, through the first endpoint that answers.
pub(crate) async fn access(
    endpoints: &Endpoints,
) -> Result<AccessClient<Connection>, CommandError> {
    endpoints.connection().await.map(AccessClient::new)
}

/// The audit log of the first endpoint that answers.
pub(crate) async fn audit(endpoints: &Endpoints) -> Result<AuditClient<Connection>, CommandError> {
    endpoints.connection().await.map(AuditClient::new)
}

/// Repositories and tags.
pub(crate) async fn content(
    endpoints: &Endpoints,
) -> Result<ContentClient<Connection>, CommandError> {
    endpoints.connection().await.map(ContentClient::new)
}

/// READMEs, comparisons of images and the summary of findings.
pub(crate) async fn images(
    endpoints: &Endpoints,
) -> Result<ImagesClient<Connection>, CommandError> {
    endpoints.connection().await.map(ImagesClient::new)
}

/// The event feed and webhooks.
pub(crate) async fn events(
    endpoints: &Endpoints,
) -> Result<EventsClient<Connection>, CommandError> {
    endpoints.connection().await.map(EventsClient::new)
}

/// Returns a client for upstreams and sync rules.
pub(crate) async fn remotes(
    endpoints: &Endpoints,
) -> Result<RemotesClient<Connection>, CommandError> {
    endpoints.connection().await.map(RemotesClient::new)
}

/// Self-healing of the first endpoint that answers.
pub(crate) async fn heal(endpoints: &Endpoints) -> Result<HealClient<Channel>, CommandError> {
    endpoints.channel().await.map(HealClient::new)
}

/// Rules of placement, of the first endpoint that answers.
pub(crate) async fn placement(
    endpoints: &Endpoints,
) -> Result<PlacementClient<Connection>, CommandError> {
    endpoints.connection().await.map(PlacementClient::new)
}

/// Backup and restore by the first endpoint that answers.
pub(crate) async fn backup(endpoints: &Endpoints) -> Result<BackupClient<Channel>, CommandError> {
    endpoints.channel().await.map(BackupClient::new)
}

/// Air-gap snapshots, through the first endpoint that answers.
pub(crate) async fn snapshot(
    endpoints: &Endpoints,
) -> Result<SnapshotClient<Channel>, CommandError> {
    Ok(SnapshotClient::new(endpoints.channel().await?).max_decoding_message_size(REPLY_MAX_BYTES))
}

/// The blobs of the first endpoint that answers.
pub(crate) async fn blobs(
    endpoints: &Endpoints,
) -> Result<BlobServiceClient<Channel>, CommandError> {
    endpoints.channel().await.map(BlobServiceClient::new)
}

/// What the first node that answers knows of itself and of the cluster.
///
/// # Errors
/// No endpoint answers.
pub(crate) async fn status(endpoints: &Endpoints) -> Result<StatusReply, CommandError> {
    for _ in 1..endpoints.addresses.len() {
        match status_of_one(endpoints).await {
            Err(CommandError::Unavailable(_)) => endpoints.pass_over(),
            asked => return asked,
        }
    }
    status_of_one(endpoints).await
}

async fn status_of_one(endpoints: &Endpoints) -> Result<StatusReply, CommandError> {
    let asked = request_until(StatusRequest {}, Instant::now() + STATUS_TIME);
    let mut client = AdminClient::new(endpoints.connection().await?);
    Ok(client.status(asked).await?.into_inner())
}

/// Returns the cluster's active feature level. A login gets 0 from a node of version 0.6.0.
pub(crate) async fn feature_level(endpoints: &Endpoints) -> Result<u32, CommandError> {
    if endpoints.server().is_none() {
        return Ok(status(endpoints).await?.feature_level);
    }
    // Use `WhoAmI`, because `Status` needs the role auditor or admin.
    let mut client = access(endpoints).await?;
    let caller = client.who_am_i(request(WhoAmIRequest {})).await?;
    Ok(caller.into_inner().feature_level)
}

/// The leader, as the first node that answers knows it.
pub(crate) async fn leader(endpoints: &Endpoints) -> Result<Endpoints, CommandError> {
    let now = status(endpoints).await?;
    let leader = now.members.iter().find(|one| Some(one.id) == now.leader_id);
    leader
        .map(|leader| endpoints.of(leader))
        .ok_or_else(|| CommandError::Unavailable("there is no leader".to_owned()))
}

/// Asks the members at once, because each that is off takes its time. The outcomes are by node ID.
pub(crate) async fn on_each<T>(
    endpoints: &Endpoints,
    members: &[Member],
    ask: impl AsyncFn(&Endpoints) -> T,
) -> Vec<(u64, T)> {
    let ask = async |member: &Member| (member.id, ask(&endpoints.of(member)).await);
    let mut outcomes = join_all(members.iter().map(ask)).await;
    outcomes.sort_by_key(|(id, _)| *id);
    outcomes
}

/// The members by node ID, without the silent edges that may still be absent. Those are named on standard error.
pub(crate) async fn expected_members(endpoints: &Endpoints) -> Result<Vec<Member>, CommandError> {
    let status = status(endpoints).await?;
    let (absent, mut expected): (Vec<_>, Vec<_>) = status
        .members
        .iter()
        .cloned()
        .partition(|member| member.is_silent_edge && status.tolerates_absence(member));
    if !absent.is_empty() {
        let ids = crate::output::node_ids(absent.iter().map(|member| member.id));
        eprintln!("clusterctl: skipping edge nodes that are unreachable: {ids}");
    }
    expected.sort_by_key(|member| member.id);
    Ok(expected)
}

/// Self-healing of every member that answers, by node id; the others are named on standard error.
///
/// # Errors
/// No endpoint answers.
pub(crate) async fn heal_of_all(
    endpoints: &Endpoints,
) -> Result<Vec<(u64, HealClient<Channel>)>, CommandError> {
    let (members, mut clients) = (expected_members(endpoints).await?, Vec::new());
    for (id, client) in on_each(endpoints, &members, async |node| heal(node).await).await {
        match client {
            Ok(client) => clients.push((id, client)),
            Err(error) => eprintln!("clusterctl: node {id}: {error}"),
        }
    }
    if clients.is_empty() {
        return Err(CommandError::Unreachable("no member responds".to_owned()));
    }
    Ok(clients)
}

/// One of several nodes that were asked did not do it.
pub(crate) fn failed_at(node_id: u64, status: &tonic::Status) -> CommandError {
    CommandError::Refused(format!("node {node_id}: {}", status.message()))
}

/// A request with the usual time for its answer.
pub(crate) fn request<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(ANSWER_TIME);
    request
}

/// A request for a change that may take until `deadline`.
pub(crate) fn request_until<T>(message: T, deadline: Instant) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

/// Has a change made that may be made twice. What may pass is told, and the change tried again until `deadline`, through
/// another node if there is one: the node that was asked or the leader may go, and a node works on one request for a limited
/// time only.
///
/// # Errors
/// What cannot pass, or what was in the way last. That somebody else is at work counts as an error at first only: later it may
/// be the attempt before.
pub(crate) async fn insist<T>(
    endpoints: &Endpoints,
    deadline: Instant,
    mut attempt: impl AsyncFnMut() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let mut said = None;
    loop {
        let error = match attempt().await {
            Err(error) if error.may_pass() => error,
            Err(error @ CommandError::Busy(_)) if said.is_some() => error,
            done => return done,
        };
        if Instant::now() + PAUSE >= deadline {
            return Err(error);
        }
        let reason = error.to_string();
        if said.as_ref() != Some(&reason) {
            eprintln!("clusterctl: {reason}; retrying");
            said = Some(reason);
        }
        endpoints.pass_over();
        sleep(PAUSE).await;
    }
}

/// The same for as long as an election may take. Who cannot be asked at all hears it at once; later that may pass.
///
/// # Errors
/// As [`insist`].
pub(crate) async fn insist_through_election<T>(
    endpoints: &Endpoints,
    attempt: impl AsyncFnMut() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    // Most logins may not ask for the status.
    if endpoints.server().is_none() {
        status(endpoints).await?;
    }
    insist(endpoints, Instant::now() + ELECTION_TIME, attempt).await
}

/// Reads `ID=HOST:PORT`.
pub(crate) fn parse_member(text: &str) -> Result<(u64, String), String> {
    let (id, address) = text.split_once('=').ok_or("expected ID=HOST:PORT")?;
    let id: u64 = id.parse().map_err(|_| format!("{id:?} is not a node ID"))?;
    let port = address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse::<u16>().ok());
    if id == 0 || port.is_none() {
        return Err("expected ID=HOST:PORT with an ID of at least 1".into());
    }
    Ok((id, address.to_owned()))
}

#[cfg(test)]
mod tests {
    use trust::{Bearer, ClusterSecret, Credentials};

    use super::*;
    use crate::invocation::Invocation;

    fn endpoints(addresses: &[&str], invocation: Invocation) -> Endpoints {
        let operator = Credentials::issue(&ClusterSecret::generate(), Bearer::Operator).unwrap();
        let addresses = addresses.iter().map(ToString::to_string).collect();
        Endpoints::new(addresses, operator, invocation)
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_tried_again_while_what_is_in_the_way_may_pass() {
        let nodes = endpoints(&["a:1", "b:1"], Invocation::default());
        let in_a_minute = || Instant::now() + Duration::from_secs(60);
        let error = |code| CommandError::from(tonic::Status::new(code, "no"));
        // The last comes first.
        let mut answers = vec![
            Ok(()),
            Err(error(Code::Aborted)),
            Err(CommandError::Unreachable("no".to_owned())),
            Err(error(Code::Unknown)),
        ];
        let done = insist(&nodes, in_a_minute(), async || answers.pop().unwrap()).await;
        assert!(done.is_ok() && answers.is_empty(), "{done:?}");
        for (code, attempts) in [
            (Code::FailedPrecondition, 1),
            (Code::Aborted, 1),
            (Code::Unavailable, 60),
            (Code::DeadlineExceeded, 60),
        ] {
            let mut made = 0;
            let attempt = async || {
                made += 1;
                Err::<(), _>(error(code))
            };
            let refused = insist(&nodes, in_a_minute(), attempt).await.unwrap_err();
            assert_eq!((made, refused.exit_code()), (attempts, 1), "{code:?}");
        }
    }

    #[tokio::test]
    async fn after_a_node_that_did_not_help_the_next_one_is_asked() {
        let nodes = endpoints(&["127.0.0.1:1", "127.0.0.1:2"], Invocation::default());
        for wanted in ["1", "2", "1"] {
            let error = connect(&nodes).await.unwrap_err().to_string();
            let asked_first = format!("no node could be reached: 127.0.0.1:{wanted}: ");
            assert!(error.starts_with(&asked_first), "{error}");
            nodes.pass_over();
        }
    }

    #[tokio::test]
    async fn who_named_no_node_is_told_how() {
        let mut invocation = Invocation::default();
        invocation.has_default_endpoints = true;
        let endpoints = endpoints(&["127.0.0.1:1"], invocation);
        for (asked, is_told) in [(endpoints.at("127.0.0.1:1"), false), (endpoints, true)] {
            let error = connect(&asked).await.unwrap_err();
            let said = error.to_string();
            assert_eq!(said.contains("CLUSTERCTL_ENDPOINTS"), is_told, "{said}");
            assert_eq!((said.lines().count(), error.exit_code()), (1, 3), "{said}");
        }
    }
}
