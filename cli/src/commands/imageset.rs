//! Implements `clusterctl imageset`. An image set is a named list of images that the cluster fetches and keeps.

mod files;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use input::counted;
use proto::admin::sites_client::SitesClient;
use proto::admin::{ApplyImageSetRequest, ApplyReply, ImageSetStatus, ListImageSetsRequest};
use proto::calls;
use serde_json::json;
use tonic::{Request, Response};

use self::files::{Images, Input};
use super::access::report;
use super::policy;
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format, printable};
use crate::platforms::PlatformFlag;
use crate::{plan, values};

/// How long `--wait` keeps waiting for an unreachable edge node, which may have just joined or may have an unstable
/// connection.
const EDGE_SILENCE_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const REPLY_MAX_BYTES: usize = 256 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Save a list of images, which the cluster fetches and keeps. Apply the list again to pick up tags that have
    /// moved.
    Apply(Apply),
    /// List the image sets.
    List,
    /// Show each image's digest or why it is missing, and the edges that hold the set.
    Status {
        /// The image set to show. Defaults to all sets.
        name: Option<String>,
    },
    /// Remove an image set, so that it no longer protects its images from deletion. If only this set kept an import or
    /// a sync rule from pruning an image, that image is then deleted.
    Remove {
        /// Set name.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// Set name.
    name: String,
    #[command(flatten)]
    input: Input,
    #[command(flatten)]
    only: PlatformFlag,
    /// Keep the set's images cached on the edge nodes of this region. Repeatable.
    #[arg(long = "region", value_name = "REGION", value_delimiter = ',')]
    regions: Vec<String>,
    /// Add an HTTPS upstream for each registry in the list that has no upstream yet. Use this only with lists that you
    /// trust.
    #[arg(long)]
    add_upstreams: bool,
    /// Wait until every image has been fetched or has failed, and the edge nodes have the set. Exits with 1 if anything
    /// is missing.
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this long. The cluster continues to fetch the images.
    #[arg(long, value_name = "DURATION", default_value = "1h", requires = "wait", value_parser = values::wait_ms)]
    timeout: u64,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Apply(arguments) => return apply(endpoints, format, arguments).await,
        Command::Remove { name } => {
            return policy::unset(
                endpoints,
                format,
                "imageset",
                &name,
                &format!("removed the image set {name}"),
            )
            .await;
        }
        Command::List => output::list(
            format,
            &fetch(endpoints, "", false).await?,
            ["NAME", "IMAGES", "STATE", "EDGES", "PLATFORMS", "FROM"],
            row,
            |set| json!(set),
        ),
        Command::Status { name } => {
            let sets = fetch(endpoints, &name.unwrap_or_default(), true).await?;
            match format {
                Format::Json => println!("{:#}", json!(sets)),
                Format::Table if sets.is_empty() => println!("there is no image set"),
                Format::Table => sets.iter().for_each(print),
            }
        }
    }
    Ok(())
}

async fn fetch(
    endpoints: &Endpoints,
    name: &str,
    with_images: bool,
) -> Result<Vec<ImageSetStatus>, CommandError> {
    let list = async || {
        let mut sites = SitesClient::new(endpoints.connection().await?)
            .max_decoding_message_size(REPLY_MAX_BYTES);
        Ok(sites
            .list_image_sets(client::request(ListImageSetsRequest {
                name: name.to_owned(),
                with_images,
            }))
            .await?
            .into_inner()
            .sets)
    };
    client::insist_through_election(endpoints, list).await
}

fn read_images(endpoints: &Endpoints, input: &Input) -> Result<Images, CommandError> {
    let images = input.read()?;
    images
        .warnings
        .iter()
        .for_each(|text| output::remark("warning", text));
    if images.all.is_empty() {
        Err(CommandError::Usage(
            "no image is left for the set: all images in the input were excluded or skipped"
                .to_owned(),
        ))
    } else if endpoints.review().strict && !images.warnings.is_empty() {
        Err(CommandError::Refused(
            "nothing was changed, because there are warnings and --strict treats them as errors"
                .to_owned(),
        ))
    } else {
        Ok(images)
    }
}

async fn apply(
    endpoints: &Endpoints,
    format: Format,
    arguments: Apply,
) -> Result<(), CommandError> {
    let (name, list) = (&arguments.name, read_images(endpoints, &arguments.input)?);
    let done = format!(
        "applied the image set {name} with {}",
        counted(list.all.len(), "image")
    );
    let wanted = ApplyImageSetRequest {
        name: name.clone(),
        images: Vec::from_iter(list.all),
        optional_images: Vec::from_iter(list.optional),
        platforms: arguments.only.platforms.clone(),
        regions: arguments.regions.clone(),
        add_upstreams: arguments.add_upstreams,
    };
    let reply: ApplyReply = plan::submit(
        endpoints,
        format,
        calls::sites::APPLY_IMAGE_SET,
        Request::new(wanted),
    )
    .await?
    .into_inner();
    for upstream in reply.resources.iter().filter(|one| one.kind == "upstream") {
        output::remark("note", &format!("added the upstream {}", upstream.name));
    }
    if !arguments.wait {
        report(
            format,
            Response::new(reply.change.unwrap_or_default()),
            &done,
        );
        return Ok(());
    }
    let set = wait(endpoints, name, Duration::from_millis(arguments.timeout)).await?;
    match format {
        Format::Json => println!("{:#}", json!(set)),
        Format::Table => print(&set),
    }
    for image in set.images.iter().filter(|image| image.state == "skipped") {
        output::remark(
            "warning",
            &format!("the set lacks {}: {}", image.image, image.detail),
        );
    }
    if set.is_finished
        && set.failed == 0
        && ready_edges(&set) == set.edges.len()
        && empty_regions(&set).next().is_none()
    {
        return Ok(());
    }
    Err(CommandError::Refused(format!(
        "the image set is saved, but not complete: {}",
        summary(&set)
    )))
}

async fn wait(
    endpoints: &Endpoints,
    name: &str,
    timeout: Duration,
) -> Result<ImageSetStatus, CommandError> {
    let (started, mut reported) = (Instant::now(), Instant::now());
    let mut all_reached = started;
    let mut is_over = |set: &ImageSetStatus| {
        let has_edge = |state| set.edges.iter().any(|edge| edge.state == state);
        if !has_edge("unreachable") {
            all_reached = Instant::now();
        }
        let expects_edge = has_edge("unreachable") && all_reached.elapsed() < EDGE_SILENCE_MAX;
        (set.is_finished && !has_edge("fetching") && !expects_edge) || started.elapsed() >= timeout
    };
    let status = async |with_images| {
        let mut sets = fetch(endpoints, name, with_images).await?;
        Ok::<_, CommandError>(sets.pop().unwrap_or_default())
    };
    loop {
        if is_over(&status(false).await?) {
            // Reading the state of every image is expensive, so it is done only at the end. An edge may change its state
            // between the two reads, so the second status is checked too.
            let set = status(true).await?;
            if is_over(&set) {
                return Ok(set);
            }
        } else if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            eprintln!("clusterctl: {}", summary(&status(true).await?));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn ready_edges(set: &ImageSetStatus) -> usize {
    set.edges
        .iter()
        .filter(|edge| edge.state == "ready")
        .count()
}

fn empty_regions(set: &ImageSetStatus) -> impl Iterator<Item = &String> {
    set.regions
        .iter()
        .filter(|region| !set.edges.iter().any(|edge| edge.region == **region))
}

fn edges(set: &ImageSetStatus) -> Option<String> {
    (!set.regions.is_empty()).then(|| {
        format!(
            "{} of {}",
            ready_edges(set),
            counted(set.edges.len(), "edge")
        )
    })
}

fn summary(set: &ImageSetStatus) -> String {
    let count = |state: &str| {
        set.images
            .iter()
            .filter(|image| image.state == state)
            .count()
    };
    let others = [
        "fetching", "stale", "missing", "shadowed", "skipped", "outside",
    ]
    .into_iter()
    .filter(|state| count(state) > 0);
    let mut parts = vec![format!(
        "{} of {} ready",
        count("ready"),
        counted(set.image_count, "image")
    )];
    parts.extend(
        others
            .map(|state| format!("{} {state}", count(state)))
            .chain(edges(set)),
    );
    let unready = set.edges.iter().find(|edge| edge.state != "ready");
    parts.extend(unready.map(|edge| format!("node {} is {}", edge.node_id, edge.state)));
    parts.extend(empty_regions(set).map(|region| format!("no edge in {}", printable(region))));
    parts.extend((!set.is_finished).then(|| "still resolving".to_owned()));
    parts.join(", ")
}

fn row(set: &ImageSetStatus) -> [String; 6] {
    let state = match set.failed {
        _ if !set.is_finished => "fetching".to_owned(),
        0 => "ready".to_owned(),
        failed => format!("{failed} not ready"),
    };
    let or = |text: String, otherwise: &str| {
        if text.is_empty() {
            otherwise.to_owned()
        } else {
            text
        }
    };
    [
        set.name.clone(),
        set.image_count.to_string(),
        state,
        or(edges(set).unwrap_or_default(), "-"),
        or(set.platforms.join(","), "all"),
        or(format!("{}{}", set.team, set.signer), "-"),
    ]
}

fn print(set: &ImageSetStatus) {
    let columns = ["IMAGE", "STATE", "REPOSITORY", "DIGEST", "DETAIL"];
    output::list(
        Format::Table,
        &set.images,
        columns,
        |one| {
            [
                &one.image,
                &one.state,
                &one.repository,
                &one.digest,
                &one.detail,
            ]
            .map(String::clone)
        },
        |one| json!(one),
    );
    if !set.edges.is_empty() {
        let cells = |one: &proto::admin::SetEdgeStatus| {
            [
                &one.node_id.to_string(),
                &one.region,
                &one.state,
                &one.detail,
            ]
            .map(String::clone)
        };
        output::list(
            Format::Table,
            &set.edges,
            ["NODE", "REGION", "STATE", "DETAIL"],
            cells,
            |one| json!(one),
        );
    }
    println!("{}: {}", printable(&set.name), summary(set));
}
