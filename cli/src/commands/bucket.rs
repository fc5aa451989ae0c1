//! Implements `clusterctl bucket`, which manages the object storage that holds a cluster's blobs.

use std::time::Duration;

use clap::Subcommand;
use input::{counted, plural};
use proto::admin::bucket_client::BucketClient;
use proto::admin::{
    BucketStatus, BucketStatusRequest, BucketSweep, ClaimBucketRequest, LeaveBucketRequest,
    ObjectCursor, RestoreBucketReply, RestoreBucketRequest, SweepBucketRequest,
};
use serde_json::json;

use crate::backlog;
use crate::client::{CommandError, Endpoints, request};
use crate::confirm::confirm;
use crate::loss::BrokenImages;
use crate::old_secret::{self, OldSecret};
use crate::output::{self, Format};
use crate::progress::Progress;

const IMAGES_SHOWN: usize = 50;
/// The maximum number of pages to read from the list of lost blobs. A page has 256 blobs.
const PAGES_READ: usize = 4;
/// The interval at which `bucket claim` polls the number of missing objects, while nodes upload them again from their
/// caches. It stops waiting once that number no longer falls.
const REPAIR_PAUSE: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show whether blobs are stored in a bucket, and how many blobs still have to be moved there.
    Status,
    /// Move every blob back to the nodes' disks, and wait until the bucket is no longer needed.
    Leave {
        /// Do not wait for the blobs to move; `bucket status` shows the progress.
        #[arg(long)]
        no_wait: bool,
        /// Undo an earlier `bucket leave`, and store blobs in the bucket again.
        #[arg(long)]
        cancel: bool,
    },
    /// Restore the registry from its bucket as a new cluster, on an empty node with the same [bucket] configuration.
    /// Refused while the old cluster runs. Exits with 1 if the bucket lacks blobs.
    Restore {
        /// If a part of the bucket's metadata log is missing or corrupt, restore up to that point and lose the later
        /// changes.
        #[arg(long)]
        allow_missing: bool,
        /// Restore without the placement rules.
        #[arg(long)]
        drop_placement_rules: bool,
        #[command(flatten)]
        old_secret: OldSecret,
    },
    /// Make this cluster the bucket's owner. Use this if the cluster was fenced from the bucket, the bucket was
    /// emptied, or the object argosy/owner was damaged. Refused while the current owner runs. Exits with 1 if the
    /// bucket lacks blobs.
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
    let mut client = BucketClient::new(endpoints.connection().await?);
    let status = match command {
        Command::Status => return show_status(endpoints, format).await,
        Command::Restore {
            allow_missing,
            drop_placement_rules,
            old_secret,
        } => {
            let old = old_secret.read()?;
            let restored = client
                .restore(RestoreBucketRequest {
                    allow_missing,
                    drop_placement_rules,
                })
                .await?
                .into_inner();
            let outcome = report_restore(endpoints, format, restored).await;
            return old_secret::adopt(endpoints, old).await.and(outcome);
        }
        Command::Leave { no_wait, cancel } => {
            let status = client
                .leave(request(LeaveBucketRequest { cancel }))
                .await?
                .into_inner();
            if no_wait || cancel {
                status
            } else {
                await_leave(endpoints, status).await?
            }
        }
        Command::Claim { yes } => {
            if !yes {
                confirm(
                    "claiming the bucket deletes any data that its current owner stored and that \
                     this cluster does not know about; continue?",
                    "nothing was claimed; confirm at the prompt, or pass --yes to take over the \
                     bucket",
                )?;
            }
            client.claim(ClaimBucketRequest {}).await?;
            return report_claim(endpoints, format).await;
        }
    };
    print(format, status);
    Ok(())
}

async fn show_status(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let status = status(endpoints).await?;
    let is_scrubbing = status.scrub.iter().any(|pass| pass.ended_unix_ms == 0);
    let is_moving = status.is_leaving || status.blobs_to_move > 0;
    // Fetching the backlogs sends a request to every node, so do it only during a scrub or a move.
    let backlogs = if status.is_in_use && (is_scrubbing || is_moving) {
        super::health::backlogs(endpoints, "bucket-").await
    } else {
        Vec::new()
    };
    if format == Format::Json {
        backlog::print_json(json!(status), &backlogs);
    } else {
        print(format, status);
        for one in &backlogs {
            println!("{}", backlog::line(one));
        }
    }
    Ok(())
}

pub(super) async fn status(endpoints: &Endpoints) -> Result<BucketStatus, CommandError> {
    let mut client = BucketClient::new(endpoints.connection().await?);
    let status = client.status(request(BucketStatusRequest {})).await?;
    Ok(status.into_inner())
}

/// Asks the leader to delete the bucket's unused objects now.
pub(super) async fn sweep(endpoints: &Endpoints) -> Result<BucketSweep, CommandError> {
    let attempt = async || {
        let leader = crate::client::leader(endpoints).await?;
        let mut client = BucketClient::new(leader.channel().await?);
        Ok(client.sweep(SweepBucketRequest {}).await?.into_inner())
    };
    crate::client::insist_through_election(endpoints, attempt).await
}

/// Asks the node to check that its bucket has an object for every blob, and to record the missing objects.
pub(crate) async fn check_objects(endpoints: &Endpoints) -> Result<(), CommandError> {
    let mut client = BucketClient::new(endpoints.channel().await?);
    each_page(async |cursor| client.check_objects(cursor).await).await
}

/// Asks the node to find and record the objects that a lifecycle rule of the bucket has archived. The search takes one
/// request for each object.
pub(crate) async fn find_archived(endpoints: &Endpoints) -> Result<(), CommandError> {
    let mut client = BucketClient::new(endpoints.channel().await?);
    each_page(async |cursor| client.find_archived(cursor).await).await
}

/// Repeats a paginated call until it has processed the last page.
async fn each_page(
    mut call: impl AsyncFnMut(ObjectCursor) -> tonic::Result<tonic::Response<ObjectCursor>>,
) -> Result<(), CommandError> {
    let mut cursor = ObjectCursor::default();
    loop {
        cursor = call(cursor).await?.into_inner();
        if cursor.after.is_empty() {
            return Ok(());
        }
    }
}

/// Checks the bucket for missing objects after a restore or a claim. Retries during an election, because the cluster
/// may not have a leader yet.
async fn check_again(endpoints: &Endpoints) -> Result<(), CommandError> {
    let check = async || check_objects(endpoints).await;
    let checked = crate::client::insist_through_election(endpoints, check).await;
    checked.map_err(|error| {
        CommandError::Refused(format!(
            "failed to check that the bucket has every blob: {error}; run `bucket claim` to check \
             again"
        ))
    })
}

async fn broken_images(endpoints: &Endpoints) -> Result<Vec<String>, CommandError> {
    let (mut broken, mut heal) = (
        BrokenImages::default(),
        crate::client::heal(endpoints).await?,
    );
    broken.add(&mut heal, PAGES_READ).await?;
    let (mut lines, has_more) = broken.lines(IMAGES_SHOWN);
    lines.extend(has_more.then(|| "`clusterctl repair status` lists more images".to_owned()));
    Ok(lines)
}

fn require_all(lost_blobs: u64) -> Result<(), CommandError> {
    match lost_blobs {
        0 => Ok(()),
        lost => Err(CommandError::Refused(format!(
            "{} not in the bucket; supply them with `backup fill`, or push their images again",
            plural(lost, "blob is", "blobs are")
        ))),
    }
}

async fn report_claim(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    check_again(endpoints).await?;
    let (mut now, mut before) = (status(endpoints).await?, u64::MAX);
    while (1..before).contains(&now.damaged_blobs) {
        tokio::time::sleep(REPAIR_PAUSE).await;
        before = std::mem::replace(&mut now, status(endpoints).await?).damaged_blobs;
    }
    let lost_blobs = now.damaged_blobs;
    print(format, now);
    if lost_blobs > 0 {
        for line in broken_images(endpoints).await? {
            eprintln!("clusterctl: {line}");
        }
    }
    require_all(lost_blobs)
}

/// Fails if the node's bucket prefix belongs to another cluster, or if the prefix's owner cannot be determined. A
/// restore from a backup needs this check, because it writes only to the disk and so would not notice either problem.
pub(crate) async fn require_unfenced(endpoints: &Endpoints) -> Result<(), CommandError> {
    let status = BucketClient::new(endpoints.channel().await?)
        .status(request(BucketStatusRequest {}))
        .await?
        .into_inner();
    if !status.owner_error.is_empty() {
        return Err(CommandError::Refused(format!(
            "failed to determine who owns the node's bucket.url: {}",
            status.owner_error
        )));
    } else if status.is_fenced {
        return Err(CommandError::Refused(
            "the node's bucket.url belongs to another cluster; restart the node with another \
             prefix"
                .to_owned(),
        ));
    }
    Ok(())
}

async fn await_leave(
    endpoints: &Endpoints,
    mut status: BucketStatus,
) -> Result<BucketStatus, CommandError> {
    let progress = Progress::new("moved", status.blobs);
    let ask = async || self::status(endpoints).await;
    while status.is_in_use {
        if !status.is_leaving {
            return Err(CommandError::Refused(
                "leaving the bucket was cancelled".to_owned(),
            ));
        } else if (1..=status.damaged_blobs).contains(&status.blobs) {
            return Err(CommandError::Refused(format!(
                "cannot finish leaving the bucket: {} missing or corrupt. `repair status` lists \
                 the affected images; push them again or delete them",
                plural(status.blobs, "object is", "objects are")
            )));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        let before = std::mem::replace(
            &mut status,
            crate::client::insist_through_election(endpoints, ask).await?,
        );
        (status.blobs..before.blobs).for_each(|_| progress.add_blob());
        progress.add_bytes(before.bytes.saturating_sub(status.bytes));
    }
    Ok(status)
}

async fn report_restore(
    endpoints: &Endpoints,
    format: Format,
    restored: RestoreBucketReply,
) -> Result<(), CommandError> {
    let RestoreBucketReply {
        log_index,
        is_complete,
        rules_left_out,
        rules_restored,
    } = restored;
    let checked = check_again(endpoints).await;
    super::placement::await_recount(endpoints).await?;
    let (status, broken) = (
        crate::client::status(endpoints).await?,
        broken_images(endpoints).await?,
    );
    let (cluster_id, totals) = (status.cluster_id, status.totals.unwrap_or_default());
    if format == Format::Json {
        let document = json!({
            "cluster_id": cluster_id, "log_index": log_index, "is_complete": is_complete, "tags": totals.tags,
            "lost_blobs": totals.lost_blobs, "rules_left_out": rules_left_out, "missing": broken,
            "rules_restored": rules_restored,
        });
        println!("{document:#}");
    } else if log_index == 0 {
        println!("cluster {cluster_id} was already restored from the bucket");
    } else {
        let rest = if is_complete {
            ""
        } else {
            "; LATER CHANGES ARE LOST"
        };
        println!(
            "cluster {cluster_id} restored from the bucket at log index {log_index}, with {}{rest}",
            counted(totals.tags, "tag")
        );
        if rules_restored > 0 {
            println!("{} restored", counted(rules_restored, "placement rule"));
        } else if rules_left_out > 0 {
            println!(
                "{rules_left_out} placement rules were not restored; set them again before anybody pushes"
            );
        }
        crate::commands::member::print_how_to_add(endpoints);
    }
    if format == Format::Table {
        broken.iter().for_each(|line| println!("{line}"));
    }
    checked.and(require_all(totals.lost_blobs))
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
            match (status.is_in_use, status.is_leaving) {
                (true, false) => "in use",
                (true, true) => "moving the bucket's blobs to the nodes' disks",
                (false, true) =>
                    "the cluster has left this bucket, which is no longer in use; remove [bucket] \
                     from the configuration, or run `bucket leave --cancel` to use the bucket \
                     again",
                (false, false) => "the bucket is not in use until every node has connected to it",
            }
        );
        if !status.owner_error.is_empty() {
            println!("FAILING: {}", output::printable(&status.owner_error));
        }
        if status.is_fenced {
            println!(
                "FENCED: the bucket prefix belongs to another cluster, or to the original from \
                 which this node was copied; do not delete anything under that prefix"
            );
        }
        println!(
            "in the bucket: {}, {}",
            counted(status.blobs, "blob"),
            output::size(status.bytes)
        );
        println!(
            "still to move: {}, {}",
            counted(status.blobs_to_move, "blob"),
            output::size(status.bytes_to_move)
        );
        if let Some(scrub) = status.scrub {
            let state = match scrub.ended_unix_ms {
                0 if scrub.resumes_unix_ms > 0 => format!(
                    "paused until {} to stay within the scrub's monthly read budget",
                    output::moment(scrub.resumes_unix_ms)
                ),
                0 => "running".to_owned(),
                ended => format!("ended {}", output::moment(ended)),
            };
            println!("scrub: {state}, {} checked", counted(scrub.blobs, "object"));
        }
        if status.damaged_blobs > 0 {
            println!(
                "MISSING OR CORRUPT: {}; `repair status` lists the affected images",
                counted(status.damaged_blobs, "object")
            );
        }
        for node in status.waiting_nodes {
            println!(
                "node {node} has not reached the bucket; check the node's [bucket] configuration \
                 and its log"
            );
        }
    }
}
