//! `clusterctl autopilot`.

use clap::Subcommand;
use proto::admin::autopilot_client::AutopilotClient;
use proto::admin::{
    AutopilotNode, AutopilotStatus, AutopilotStatusRequest, ConfigureAutopilotRequest,
};
use proto::resource::AutopilotSettings;
use serde_json::json;

use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format, printable};
use crate::values;
use crate::voters;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Turn autopilot on, or change its settings. Omitted settings keep their values.
    Enable {
        /// Replace a node that has been unreachable for this long; initially 10m.
        #[arg(long, value_name = "DURATION", value_parser = values::period_ms)]
        replace_after: Option<u64>,
        /// The maximum number of voters, which must be odd. Additional nodes are kept as spares. Initially 5.
        #[arg(long, value_name = "N")]
        max_voters: Option<u32>,
        /// Keep the leader in this region. Pass '' to allow any region.
        #[arg(long, value_name = "REGION")]
        leader_region: Option<String>,
    },
    /// Turn autopilot off. A change in progress completes.
    Disable,
    /// Show the settings and the leader's view of the nodes. If autopilot is waiting, also show why.
    Status,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let change = match command {
        Command::Status => {
            print_status(
                format,
                &client::insist_through_election(endpoints, async || status(endpoints).await)
                    .await?,
            );
            return Ok(());
        }
        Command::Enable {
            replace_after,
            max_voters,
            leader_region,
        } => ConfigureAutopilotRequest {
            enabled: true,
            replace_after_ms: replace_after,
            max_voters,
            leader_region,
        },
        Command::Disable => ConfigureAutopilotRequest::default(),
    };
    let attempt = async || {
        Ok(AutopilotClient::new(endpoints.channel().await?)
            .configure(request(change.clone()))
            .await?
            .into_inner())
    };
    let settings = client::insist_through_election(endpoints, attempt).await?;
    match format {
        Format::Json => println!("{:#}", json!(settings)),
        Format::Table => print_settings(&settings),
    }
    Ok(())
}

pub(super) async fn status(endpoints: &Endpoints) -> Result<AutopilotStatus, CommandError> {
    Ok(AutopilotClient::new(endpoints.connection().await?)
        .status(request(AutopilotStatusRequest {}))
        .await?
        .into_inner())
}

async fn is_enabled(endpoints: &Endpoints) -> bool {
    status(endpoints)
        .await
        .is_ok_and(|status| status.settings.is_some_and(|settings| settings.enabled))
}

/// Warns about an even number of voters. With more than two voters and autopilot on, there is no warning, because
/// autopilot makes the number odd.
pub(crate) async fn advise_on_voters(endpoints: &Endpoints, ids: &[u64]) {
    if ids.len() <= 2 || (ids.len().is_multiple_of(2) && !is_enabled(endpoints).await) {
        let status = client::status(endpoints).await.unwrap_or_default();
        voters::advise(endpoints, ids, &status.members);
    }
}

/// Warns that autopilot, if it is on, may undo a manual change of the voters.
pub(crate) async fn warn_if_enabled(endpoints: &Endpoints) {
    if is_enabled(endpoints).await {
        eprintln!(
            "clusterctl: autopilot is on and may undo this change of the voters; see `{}`",
            endpoints.command("autopilot status")
        );
    }
}

fn print_settings(settings: &AutopilotSettings) {
    if !settings.enabled {
        return println!("autopilot is off");
    }
    let region = Some(&*settings.leader_region)
        .filter(|region| !region.is_empty())
        .unwrap_or("any region");
    println!(
        "autopilot is on: up to {} voters, leader in {region}, unreachable nodes are replaced \
         after {}",
        settings.max_voters,
        output::duration(settings.replace_after_ms)
    );
}

fn print_status(format: Format, status: &AutopilotStatus) {
    if format == Format::Json {
        return println!("{:#}", json!(status));
    }
    status.settings.iter().for_each(print_settings);
    if let Some(tolerance) = status.failure_tolerance {
        println!("failure tolerance: {tolerance}");
        for line in
            crate::overview::survival_lines(status.survival.as_ref(), status.zone_survival.as_ref())
        {
            println!("{}", printable(&line));
        }
        println!();
        let row = |node: &AutopilotNode| {
            [
                &node.id.to_string(),
                &node.grpc_address,
                &node.role,
                &node.health,
                &node.region,
                &node.zone,
            ]
            .map(String::clone)
        };
        output::list(
            format,
            &status.nodes,
            ["NODE", "GRPC", "ROLE", "HEALTH", "REGION", "ZONE"],
            row,
            |node| json!(node),
        );
        for node in status.nodes.iter().filter(|node| node.is_draining) {
            let note = format!(
                "node {} is draining and stores no new blobs. If another node fails, pushes may \
                 stop even though the cluster has a quorum; `clusterctl health` warns of this",
                node.id
            );
            output::remark("note", &note);
        }
    }
    if !status.action.is_empty() {
        println!("now: {}", status.action);
    }
    status
        .waiting
        .iter()
        .for_each(|reason| println!("waiting: {}", printable(reason)));
}
