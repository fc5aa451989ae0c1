//! Implements `clusterctl maintenance`, which makes the whole cluster read-only for a time.

use clap::Subcommand;
use proto::admin::maintenance_client::MaintenanceClient;
use proto::admin::{MaintenanceRequest, MaintenanceStatus, StartMaintenanceRequest};
use serde_json::json;

use super::access::report_with;
use crate::client::{CommandError, Endpoints, request};
use crate::output::{Format, printable};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Refuse pushes and deletes on every node, including edges. Pulls and logins keep working.
    On {
        /// A one-line message for clients and the web UI, for example the expected end time. If omitted, the current
        /// message is kept.
        #[arg(long, value_name = "TEXT")]
        message: Option<String>,
    },
    /// Accept pushes and deletes again.
    Off,
    /// Show whether maintenance mode is on, and its message.
    Status,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let mut client = MaintenanceClient::new(endpoints.connection().await?);
    match command {
        Command::On { message } => {
            let change = client.start(request(StartMaintenanceRequest { message }));
            let off = endpoints.command("maintenance off");
            let done = format!("the registry is read-only until you run `{off}`");
            let effect =
                "A client cannot push a manifest or delete anything through such a node either";
            report_with(format, change.await?.get_ref(), &done, effect);
        }
        Command::Off => {
            let change = client.end(request(MaintenanceRequest {})).await?;
            let effect = "Such a node refuses pushes until it has applied the change";
            report_with(format, change.get_ref(), "maintenance mode is off", effect);
        }
        Command::Status => {
            let status = client.status(request(MaintenanceRequest {})).await?;
            print(format, status.get_ref());
        }
    }
    Ok(())
}

fn print(format: Format, status: &MaintenanceStatus) {
    match (format, status.message.as_str()) {
        (Format::Json, _) => println!("{:#}", json!(status)),
        _ if !status.is_on => println!("maintenance mode is off"),
        (_, "") => println!("maintenance mode is on"),
        (_, message) => println!("maintenance mode is on: {}", printable(message)),
    }
}
