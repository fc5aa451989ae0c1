//! `clusterctl route`.

use std::net::IpAddr;

use clap::Subcommand;
use proto::admin::sites_client::SitesClient;
use proto::admin::{ExplainRouteRequest, RouteExplanation};
use serde_json::json;

use super::policy;
use crate::client::{CommandError, Endpoints, request};
use crate::output::{Format, printable};

const KIND: &str = "route";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Redirect a network's blob downloads to the nodes of a region. If several routes match a client, the route with
    /// the narrowest network applies.
    Add {
        /// The clients' network, such as 10.4.0.0/16.
        network: String,
        /// The region whose nodes serve this network.
        #[arg(long)]
        region: String,
        /// Confirm that the network's clients trust the CA of the region's nodes. Needed behind a proxy that terminates
        /// TLS.
        #[arg(long)]
        clients_trust_ca: bool,
    },
    /// List the routes.
    List,
    /// Remove a route.
    Remove {
        /// The network of the route.
        network: String,
    },
    /// Show where a client's downloads go.
    Explain {
        /// The client's IP address.
        address: IpAddr,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add {
            network,
            region,
            clients_trust_ca,
        } => {
            let done = format!("routed {network} to the region {region}");
            let entry = json!({ "network": network, "region": region, "clients_trust_ca": clients_trust_ca });
            policy::set(endpoints, format, KIND, entry, &done).await
        }
        Command::List => {
            policy::list(
                endpoints,
                format,
                KIND,
                ["network", "region", "clients_trust_ca"],
            )
            .await
        }
        Command::Remove { network } => {
            policy::unset(
                endpoints,
                format,
                KIND,
                &network,
                &format!("removed the route {network}"),
            )
            .await
        }
        Command::Explain { address } => {
            let wanted = request(ExplainRouteRequest {
                address: address.to_string(),
            });
            let route = SitesClient::new(endpoints.connection().await?)
                .explain_route(wanted)
                .await?
                .into_inner();
            match format {
                Format::Json => println!("{:#}", json!(route)),
                Format::Table => explain(address, &route),
            }
            Ok(())
        }
    }
}

fn explain(address: IpAddr, route: &RouteExplanation) {
    const STAYS: &str = "downloads are served by whichever node the client contacts";
    if route.network.is_empty() {
        return println!("no route matches {address}, so {STAYS}");
    }
    println!(
        "{address} is in {}, which is routed to the region {}",
        route.network,
        printable(&route.region)
    );
    for node in &route.nodes {
        match &*node.obstacle {
            "" => println!(
                "node {} serves redirected downloads at {}",
                node.node_id,
                printable(&node.url)
            ),
            obstacle => println!(
                "node {} gets no redirected downloads: {obstacle}",
                node.node_id
            ),
        }
        if !node.warning.is_empty() {
            println!("  {}", printable(&node.warning));
        }
    }
    if route.nodes.iter().all(|node| !node.obstacle.is_empty()) {
        println!("no node of the region can accept redirects, so {STAYS}");
    }
}
