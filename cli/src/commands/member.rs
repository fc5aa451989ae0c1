//! `clusterctl member`.

use std::pin::pin;
use std::time::Duration;

use clap::Subcommand;
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::{
    AddMemberReply, AddMemberRequest, ChangeVoteRequest, InviteRequest, IssueJoinTokenRequest,
    Member, StatusReply,
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::{self, CommandError, Endpoints};
use crate::commands::{autopilot, removal, risks, status};
use crate::output::{self, Format};

/// How often the new node is asked how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node may work on a change of votes: it gives up after a minute, and says what is missing.
const VOTE_TIME: Duration = Duration::from_secs(75);

/// What to do with members.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Issue a token for `argosy join`, which any number of new nodes exchange for the cluster secret.
    Token {
        /// Issue a single-use token for this node ID instead (`cluster.join_token_file`).
        #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
        node: Option<u64>,
        /// Token lifetime.
        #[arg(long, value_name = "SECONDS", default_value_t = 3_600, value_parser = crate::values::lifetime_seconds::<2_592_000>)]
        valid: u64,
    },
    /// List members with their addresses, roles and readiness.
    List,
    /// Add a member and wait until it is ready. The new node must run with cluster.wait_for_init and an empty data
    /// directory. An edge is always added as a learner. Safe to retry.
    Add {
        /// ID and gRPC address of the new node.
        #[arg(value_name = "ID=HOST:PORT", value_parser = client::parse_member)]
        member: (u64, String),
        /// Timeout; allow time for the new node to receive a snapshot.
        #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = crate::values::seconds::<2_592_000>)]
        timeout: u64,
        /// Add as a learner, which stores copies and serves requests but does not count towards the quorum.
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to voter.
    Promote {
        /// Node ID.
        #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
        node: u64,
    },
    /// Demote a voter to learner. It keeps its copies and continues to serve requests.
    Demote {
        /// Node ID.
        #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
        node: u64,
        /// Allow fewer than three voters to remain; the cluster then tolerates no voter failure.
        #[arg(long)]
        allow_few: bool,
    },
    /// Replace a live or dead member with an empty node: add, drain, remove. The new node is a voter if the old one
    /// was. Safe to retry.
    Replace {
        /// ID of the node to replace.
        #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
        old: u64,
        /// ID and gRPC address of the new node. The ID must never have been used.
        #[arg(value_name = "ID=HOST:PORT", value_parser = client::parse_member)]
        new: (u64, String),
        /// Timeout; allow time for the new node to receive a snapshot and blobs.
        #[arg(long, value_name = "SECONDS", default_value_t = 86_400, value_parser = crate::values::seconds::<2_592_000>)]
        timeout: u64,
    },
    /// Copy a node's blobs to other nodes and wait until it can be removed. It continues to serve requests.
    Drain(removal::DrainArguments),
    /// Permanently remove a node that is drained or down. Its ID cannot be reused. Safe to retry.
    Remove(removal::RemoveArguments),
}

/// Runs a member command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Token { node, valid } => token(endpoints, format, node, valid).await,
        Command::List => status::list_members(endpoints, format).await,
        Command::Drain(drain) => {
            risks::around_removal(endpoints, removal::drain(endpoints, format, drain)).await
        }
        Command::Remove(remove) => {
            risks::around_removal(endpoints, removal::remove(endpoints, format, remove)).await
        }
        Command::Add {
            member,
            timeout,
            learner,
        } => {
            let deadline = Instant::now() + Duration::from_secs(timeout);
            let id = member.0;
            // Who cannot be asked at all hears it at once; later that may pass.
            client::status(endpoints).await?;
            let added = add(endpoints, member, learner, deadline).await?;
            let role = if added.learner { "learner" } else { "voter" };
            match format {
                Format::Json => println!("{:#}", json!({ "added": id, "role": role })),
                Format::Table => println!("node {id} is a {role} and is ready"),
            }
            autopilot::advise_on_voters(endpoints, &added.voters).await;
            Ok(())
        }
        Command::Promote { node } => {
            let promote = change_vote(endpoints, format, node, true, false);
            risks::around_vote_change(endpoints, promote).await
        }
        Command::Demote { node, allow_few } => {
            let demote = change_vote(endpoints, format, node, false, allow_few);
            risks::around_vote_change(endpoints, demote).await
        }
        Command::Replace { old, new, timeout } => {
            let deadline = Instant::now() + Duration::from_secs(timeout);
            if old == new.0 {
                let reason = "node IDs cannot be reused; give the new node a different ID";
                return Err(CommandError::Usage(reason.to_owned()));
            }
            let status = client::status(endpoints).await?;
            let learner = !shall_vote(&status.members, old, new.0)?;
            add(endpoints, new, learner, deadline).await?;
            removal::replace(endpoints, format, old, deadline).await
        }
    }
}

/// Whether the node in the place of `old` gets a vote: when that one has a vote. A repeated command may find the old one
/// gone, and the new one as it shall be.
fn shall_vote(members: &[Member], old: u64, new: u64) -> Result<bool, CommandError> {
    let votes = |id| {
        let member = members.iter().find(|member| member.id == id);
        member.map(|member| member.voter)
    };
    match (votes(old), votes(new)) {
        // Given before, and never taken by a replacement.
        (_, Some(true)) => Ok(true),
        (Some(vote), _) | (None, Some(vote)) => Ok(vote),
        (None, None) => Err(CommandError::Refused(format!(
            "node {old} is not a member of the cluster; use `member add` to add a node without replacing one"
        ))),
    }
}

async fn token(
    endpoints: &Endpoints,
    format: Format,
    node: Option<u64>,
    valid: u64,
) -> Result<(), CommandError> {
    let attempt = async || {
        let Some(node) = node else {
            let request = client::request(InviteRequest {
                valid_ms: valid * 1_000,
            });
            return Ok(EnrollmentClient::new(endpoints.channel().await?)
                .invite(request)
                .await?
                .into_inner()
                .token);
        };
        let request = client::request(IssueJoinTokenRequest {
            node_id: node,
            valid_ms: valid * 1_000,
        });
        let mut client = client::connect(endpoints).await?;
        Ok(client.issue_join_token(request).await?.into_inner().token)
    };
    let token = client::insist_through_election(endpoints, attempt).await?;
    match format {
        Format::Json => println!("{:#}", json!({ "node": node, "token": token })),
        Format::Table => println!("{token}"),
    }
    Ok(())
}

async fn change_vote(
    endpoints: &Endpoints,
    format: Format,
    node: u64,
    vote: bool,
    allow_few: bool,
) -> Result<(), CommandError> {
    let attempt = async || {
        let message = ChangeVoteRequest {
            node_id: node,
            vote,
            allow_few,
        };
        let request = client::request_until(message, Instant::now() + VOTE_TIME);
        let mut client = client::connect(endpoints).await?;
        Ok(client.change_vote(request).await?.into_inner())
    };
    let reply = client::insist_through_election(endpoints, attempt).await?;
    match (format, vote) {
        (Format::Json, _) => println!("{:#}", json!({ "node": node, "voter": vote })),
        (Format::Table, true) => println!("node {node} is a voter"),
        (Format::Table, false) => println!("node {node} is a learner"),
    }
    autopilot::advise_on_voters(endpoints, &reply.voters).await;
    autopilot::warn_if_enabled(endpoints).await;
    Ok(())
}

async fn add(
    endpoints: &Endpoints,
    (id, address): (u64, String),
    learner: bool,
    deadline: Instant,
) -> Result<AddMemberReply, CommandError> {
    let mut node = NewNode {
        id,
        itself: endpoints.of_node(id, &address),
        address,
        learner,
        seen: Seen::Nothing,
    };
    let added = node.add(endpoints, deadline).await?;
    node.wait_until_it_serves(added.log_index, deadline).await?;
    Ok(added)
}

/// The node on its way into the cluster.
struct NewNode {
    id: u64,
    address: String,
    /// It alone, to be asked how far it is.
    itself: Endpoints,
    learner: bool,
    seen: Seen,
}

/// What the new node said last.
#[derive(PartialEq)]
enum Seen {
    /// It was not asked yet.
    Nothing,
    Silent(String),
    Answer(Box<StatusReply>),
}

impl NewNode {
    /// Has the leader add it. What that one had committed then the new node must have, too.
    async fn add(
        &mut self,
        endpoints: &Endpoints,
        deadline: Instant,
    ) -> Result<AddMemberReply, CommandError> {
        let attempt = async || self.request(endpoints, deadline).await;
        let added = client::insist(endpoints, deadline, attempt).await;
        match added {
            Ok(reply) => {
                // An edge has no vote to wait for.
                self.learner |= reply.learner;
                Ok(reply)
            }
            Err(error) if self.seen == Seen::Nothing => Err(error),
            Err(error) => {
                let progress = self.progress(None);
                let reason = format!("{error}; node {} {progress}", self.id);
                Err(CommandError::Refused(reason))
            }
        }
    }

    /// Asks once that it be added, and looks meanwhile how far it is.
    async fn request(
        &mut self,
        endpoints: &Endpoints,
        deadline: Instant,
    ) -> Result<AddMemberReply, CommandError> {
        let message = AddMemberRequest {
            id: self.id,
            grpc_address: self.address.clone(),
            learner: self.learner,
        };
        let mut client = client::connect(endpoints).await?;
        let mut added = pin!(client.add_member(client::request_until(message, deadline)));
        loop {
            tokio::select! {
                reply = &mut added => return Ok(reply?.into_inner()),
                () = sleep(PROGRESS_INTERVAL) => self.look(None).await,
            }
        }
    }

    /// A vote alone serves nobody: waits until it has applied `index`, knows that it votes, and is ready.
    async fn wait_until_it_serves(
        &mut self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), CommandError> {
        loop {
            let looked = timeout_at(deadline, self.look(Some(index))).await;
            if self.serves(index) {
                return Ok(());
            }
            if looked.is_err() || Instant::now() + PROGRESS_INTERVAL >= deadline {
                return Err(self.too_late(index));
            }
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    fn serves(&self, index: u64) -> bool {
        match &self.seen {
            Seen::Answer(reply) => {
                let belongs = reply.members.iter().any(|member| member.id == self.id);
                let has_role = belongs && (self.learner || self.is_voter(reply));
                reply.ready && reply.applied_index >= index && has_role
            }
            Seen::Nothing | Seen::Silent(_) => false,
        }
    }

    fn is_voter(&self, reply: &StatusReply) -> bool {
        reply
            .members
            .iter()
            .any(|member| member.id == self.id && member.voter)
    }

    /// Asks the node how far it is, and tells when that is news.
    async fn look(&mut self, index: Option<u64>) {
        let before = self.progress(index);
        self.seen = match client::status(&self.itself).await {
            Ok(reply) => Seen::Answer(Box::new(reply)),
            Err(error) => Seen::Silent(error.to_string()),
        };
        let now = self.progress(index);
        if now != before {
            eprintln!("node {} {now}", self.id);
        }
    }

    /// How far it is.
    fn progress(&self, index: Option<u64>) -> String {
        match &self.seen {
            Seen::Nothing => "has not been contacted yet".to_owned(),
            Seen::Silent(reason) => format!("is unreachable ({reason})"),
            Seen::Answer(reply) => {
                let role = if self.is_voter(reply) {
                    "is a voter"
                } else {
                    "is not a voter yet"
                };
                let wanted = index.unwrap_or(reply.committed_index);
                let ready = if reply.ready {
                    "ready".to_owned()
                } else {
                    format!("not ready: {}", reply.reason)
                };
                // The log says nothing while the whole state is sent, which may take long.
                let came = match reply.received_bytes {
                    0 => String::new(),
                    bytes => format!("has received {} of the snapshot, ", output::size(bytes)),
                };
                let (applied, wanted) = (reply.applied_index, wanted.max(reply.applied_index));
                format!("{role}, {came}has applied {applied} of {wanted} log entries, {ready}")
            }
        }
    }

    fn too_late(&self, index: u64) -> CommandError {
        CommandError::Refused(format!(
            "timed out waiting for node {}: it {}. The join continues in the background; check it with `{}`, or \
             retry this command",
            self.id,
            self.progress(Some(index)),
            self.itself.command("status")
        ))
    }
}

/// Prints the step that follows a restore into one node.
pub(super) fn print_how_to_add(endpoints: &Endpoints) {
    // The Helm chart sets this variable, and `kubectl exec` passes it on.
    let step = if std::env::var_os("ARGOSY__KUBERNETES__STATEFUL_SET").is_some() {
        "upgrade the Helm release with your usual replicas, and without awaitRestore".to_owned()
    } else {
        endpoints.command("member add ID=HOST:PORT")
    };
    println!("add the other nodes: {step}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invocation::Invocation;
    use trust::{Bearer, ClusterSecret, Credentials};

    fn node(seen: Seen) -> NewNode {
        let operator = Credentials::issue(&ClusterSecret::generate(), Bearer::Operator).unwrap();
        let address = "127.0.0.1:1".to_owned();
        NewNode {
            id: 4,
            itself: Endpoints::new(vec![address.clone()], operator, Invocation::default()),
            address,
            learner: false,
            seen,
        }
    }

    fn answer(voter: bool, applied_index: u64, ready: bool) -> Seen {
        let member = Member {
            id: 4,
            voter,
            ..Member::default()
        };
        Seen::Answer(Box::new(StatusReply {
            members: vec![member],
            applied_index,
            ready,
            reason: if ready { "" } else { "no leader is known" }.to_owned(),
            ..StatusReply::default()
        }))
    }

    #[test]
    fn a_replacement_has_the_role_of_who_went() {
        let member = |id, voter| Member {
            id,
            voter,
            ..Member::default()
        };
        let (voter, learner) = (|id| member(id, true), |id| member(id, false));
        for (members, wanted) in [
            (vec![voter(3)], true),
            (vec![learner(3)], false),
            // Repeated: on its way to a vote, with one, after the old one went.
            (vec![voter(3), learner(4)], true),
            (vec![learner(3), voter(4)], true),
            (vec![learner(3), learner(4)], false),
            (vec![voter(4)], true),
            (vec![learner(4)], false),
        ] {
            assert_eq!(shall_vote(&members, 3, 4).unwrap(), wanted, "{members:?}");
        }
        assert!(shall_vote(&[voter(1)], 3, 4).is_err());
    }

    #[test]
    fn only_a_ready_voter_that_has_everything_serves() {
        assert!(node(answer(true, 7, true)).serves(7));
        for seen in [
            answer(false, 7, true),
            answer(true, 6, true),
            answer(true, 7, false),
            Seen::Silent("refused".to_owned()),
            Seen::Nothing,
        ] {
            assert!(!node(seen).serves(7));
        }
        let mut learner = node(answer(false, 7, true));
        learner.learner = true;
        assert!(learner.serves(7));
    }

    #[test]
    fn an_error_says_how_far_it_is() {
        let late = node(answer(false, 6, false)).too_late(7).to_string();
        for part in ["node 4", "not a voter yet", "6 of 7", "no leader is known"] {
            assert!(late.contains(part), "{late}");
        }
        let reply = StatusReply {
            received_bytes: 3 << 20,
            ..StatusReply::default()
        };
        let progress = node(Seen::Answer(Box::new(reply))).progress(None);
        assert!(
            progress.contains("received 3.0 MiB of the snapshot"),
            "{progress}"
        );
    }
}
