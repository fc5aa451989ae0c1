//! `clusterctl bucket`.

use clap::Subcommand;
use proto::admin::bucket_client::BucketClient;
use proto::admin::{BucketStatus, BucketStatusRequest, ClaimBucketRequest};
use serde_json::json;

use crate::client::{CommandError, Endpoints, request};
use crate::confirm::confirm;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show whether a bucket holds the blobs, and how many are still to move there.
    Status,
    /// Make this cluster the bucket's owner, after it was fenced or the bucket was emptied. Refused while the owner runs.
    Claim {
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let mut client = BucketClient::new(endpoints.channel().await?);
    let status = match command {
        Command::Status => client
            .status(request(BucketStatusRequest {}))
            .await?
            .into_inner(),
        Command::Claim { yes } => {
            if !yes {
                confirm(
                    "whatever only the bucket's present owner knows will be deleted; continue?",
                    "nothing was claimed; confirm, or pass --yes",
                )?;
            }
            client.claim(ClaimBucketRequest {}).await?.into_inner()
        }
    };
    print(format, status);
    Ok(())
}

fn print(format: Format, status: BucketStatus) {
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
        if let Some(scrub) = status.scrub {
            let state = match scrub.ended_unix_ms {
                0 => "running".to_owned(),
                ended => format!("ended {}", output::moment(ended)),
            };
            println!("scrub: {state}, {} objects checked", scrub.blobs);
        }
        if status.damaged_blobs > 0 {
            println!(
                "MISSING OR CORRUPT: {} objects; `repair status` names their images",
                status.damaged_blobs
            );
        }
        for node in status.waiting_nodes {
            println!("node {node} has not reached it; check its [bucket] and its log");
        }
    }
}
