//! `clusterctl leader`.

use std::time::Duration;

use clap::Subcommand;
use proto::admin::TransferLeaderRequest;
use serde_json::json;
use tokio::time::Instant;

use crate::client::{self, CommandError, Endpoints};
use crate::output::Format;

/// What the way to the leader and back takes besides.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// What to do with the leader.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Transfer leadership to another voter, for example before stopping the leader. Safe to retry.
    Transfer {
        /// Node ID of the new leader. Defaults to the most up-to-date voter.
        #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
        to: Option<u64>,
        /// Timeout, at most 60 seconds.
        #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = crate::values::seconds::<60>)]
        timeout: u64,
    },
}

/// Runs a leader command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let Command::Transfer { to, timeout } = command;
    let deadline = Instant::now() + Duration::from_secs(timeout);
    let leader = match to {
        Some(_) => {
            // Who cannot be asked at all hears it at once; later that may pass.
            client::status(endpoints).await?;
            let attempt = async || transfer(endpoints, to, deadline).await;
            client::insist(endpoints, deadline, attempt).await?
        }
        // Asked twice, it could come back to the node that was to give it away.
        None => transfer(endpoints, to, deadline).await?,
    };
    match format {
        Format::Json => println!("{:#}", json!({ "leader": leader })),
        Format::Table => println!("node {leader} is the leader"),
    }
    match to {
        Some(wanted) if wanted != leader => Err(CommandError::Refused(format!(
            "another node won the election; retry to transfer leadership to node {wanted}"
        ))),
        _ => Ok(()),
    }
}

/// Returns who leads then.
async fn transfer(
    endpoints: &Endpoints,
    to: Option<u64>,
    deadline: Instant,
) -> Result<u64, CommandError> {
    let mut client = client::connect(endpoints).await?;
    let left = deadline.saturating_duration_since(Instant::now());
    let mut request = tonic::Request::new(TransferLeaderRequest {
        to,
        timeout_ms: left.as_millis().try_into().unwrap_or(u64::MAX),
    });
    request.set_timeout(left + ANSWER_TIME);
    Ok(client
        .transfer_leader(request)
        .await?
        .into_inner()
        .leader_id)
}
