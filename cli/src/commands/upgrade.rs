//! `clusterctl upgrade`.

use clap::Subcommand;
use proto::admin::upgrade_client::UpgradeClient;
use proto::admin::{UpgradeRequest, UpgradeStatus};
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::Format;

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum Command {
    /// Keep new features from activating, so that all nodes can still be rolled back. Run this before the last node is
    /// upgraded.
    Hold,
    /// End the hold and activate the new features. After that, no node can be rolled back.
    Finalize,
    /// Show the active feature level, and what keeps it from rising.
    Status,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let status =
        client::insist_through_election(endpoints, async || call(endpoints, command).await).await?;
    if format == Format::Json {
        println!("{:#}", json!(status));
    } else {
        print(&status);
    }
    if matches!(command, Command::Hold) && status.feature_level >= status.newest_level {
        eprintln!(
            "clusterctl: the newest feature level is already active, so the hold only applies to \
             the next upgrade; it does not allow a rollback now"
        );
    }
    Ok(())
}

async fn call(node: &Endpoints, command: Command) -> Result<UpgradeStatus, CommandError> {
    let mut client = UpgradeClient::new(node.connection().await?);
    let request = client::request(UpgradeRequest {});
    let reply = match command {
        Command::Hold => client.hold(request).await,
        Command::Finalize => client.finalize(request).await,
        Command::Status => client.status(request).await,
    };
    Ok(reply?.into_inner())
}

fn print(status: &UpgradeStatus) {
    let (level, newest) = (status.feature_level, status.newest_level);
    let held = if status.is_held { ", held" } else { "" };
    println!(
        "feature level {level}{held}: versions that do not support this level cannot run in this \
         cluster"
    );
    if !status.older_nodes.is_empty() {
        let nodes = Vec::from_iter(status.older_nodes.iter().map(u64::to_string));
        println!("nodes to upgrade for level {newest}: {}", nodes.join(", "));
        if !status.is_held {
            println!(
                "the new level activates when the last node is upgraded, unless you run `upgrade \
                 hold` first"
            );
        }
    } else if newest > level && status.is_held {
        println!("all nodes support level {newest}; `upgrade finalize` activates it");
    }
}
