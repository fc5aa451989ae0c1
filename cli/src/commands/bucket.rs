//! `clusterctl bucket`.

use clap::Subcommand;
use proto::admin::BucketStatusRequest;
use proto::admin::bucket_client::BucketClient;
use serde_json::json;

use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show whether a bucket holds the blobs, and how many are still to move there.
    Status,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    _: Command,
) -> Result<(), CommandError> {
    let mut client = BucketClient::new(endpoints.channel().await?);
    let status = client
        .status(request(BucketStatusRequest {}))
        .await?
        .into_inner();
    if format == Format::Json {
        println!("{:#}", json!(status));
    } else if status.url.is_empty() {
        println!("no node has reached a bucket; blobs are on the nodes' disks");
    } else {
        println!(
            "{}: {}",
            output::printable(&status.url),
            if status.is_in_use {
                "in use"
            } else {
                "not in use until every node has reached it"
            }
        );
        println!(
            "in the bucket: {} blobs, {}",
            status.blobs,
            output::size(status.bytes)
        );
        println!(
            "still to move: {} blobs, {}",
            status.blobs_to_move,
            output::size(status.bytes_to_move)
        );
        for node in status.waiting_nodes {
            println!("node {node} has not reached it; check its [bucket] and its log");
        }
    }
    Ok(())
}
