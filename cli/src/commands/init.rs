//! `clusterctl init`.

use clap::Args;
use proto::admin::{InitMember, InitRequest};
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::Format;
use crate::voters;

/// Arguments of `init`.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Node ID and gRPC address of an initial member; repeat for each. All must run with cluster.wait_for_init.
    #[arg(long = "member", value_name = "ID=HOST:PORT", required = true, value_parser = client::parse_member)]
    members: Vec<(u64, String)>,
}

/// Asks the first of the new members to start the cluster.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let ids: Vec<u64> = arguments.members.iter().map(|(id, _)| *id).collect();
    let mut client = client::connect(endpoints).await?;
    let members = arguments.members.into_iter();
    let members = members
        .map(|(id, grpc_address)| InitMember { id, grpc_address })
        .collect();
    client
        .init(client::request(InitRequest { members }))
        .await?;
    match format {
        Format::Json => println!("{:#}", json!({ "initialised": ids })),
        Format::Table => println!("the cluster is initialised"),
    }
    // The nodes have not registered their regions and zones yet.
    voters::advise(endpoints, &ids, &[]);
    Ok(())
}
