//! `clusterctl edge`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, Subcommand};
use futures::future::join_all;
use input::counted;
use proto::admin::edge_client::EdgeClient;
use proto::admin::warm_reply::State;
use proto::admin::{EdgeCache, Member, WarmImage, WarmReply};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{self, CommandError, Endpoints, request_until};
use crate::output::{self, Format, printable, size};
use crate::overview::{self, Row};
use crate::platforms::PlatformFlag;
use crate::values;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show each edge's lag, cache, hit rate and fetched bytes.
    List,
    /// Load an image, with all its platforms and signatures, into the caches of edge nodes. Exits with 1 if an edge
    /// fails to fetch it.
    Warm(Warm),
    /// Set how long an edge may be absent before `health` fails.
    Set {
        /// The longest tolerated absence, such as 3d. Initially 0.
        #[arg(long, value_name = "DURATION", value_parser = values::period_or_zero_ms)]
        max_absence: u64,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Warm {
    /// REPOSITORY:TAG or REPOSITORY@DIGEST.
    image: String,
    /// Warm only the edges in these regions.
    #[arg(long = "region", value_name = "REGION", value_delimiter = ',')]
    regions: Vec<String>,
    #[command(flatten)]
    only: PlatformFlag,
    /// Wait until every edge has the image.
    #[arg(long)]
    wait: bool,
    /// Succeed even if the cluster stores only some platforms of a multi-platform image.
    #[arg(long)]
    allow_partial: bool,
    /// Stop waiting after this long. The edges continue to fetch the image.
    #[arg(long, value_name = "DURATION", default_value = "1h", requires = "wait", value_parser = values::wait_ms)]
    timeout: u64,
}

fn image(text: &str) -> Result<WarmImage, &'static str> {
    let (tagged, digest) = text
        .split_once('@')
        .map_or((text, None), |(tagged, digest)| (tagged, Some(digest)));
    let (repository, tag) = tagged.split_once(':').unwrap_or((tagged, ""));
    let reference = digest.unwrap_or(tag);
    if reference.is_empty() || tag.contains('/') {
        return Err("expected REPOSITORY:TAG or REPOSITORY@DIGEST, without the registry's host");
    }
    Ok(WarmImage {
        repository: repository.to_owned(),
        reference: reference.to_owned(),
        ..WarmImage::default()
    })
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::List => list(endpoints, format).await,
        Command::Set { max_absence } => {
            let entry = json!({ "max_absence": format!("{max_absence}ms") });
            let done = match max_absence {
                0 => "`clusterctl health` will fail as soon as an edge node is absent".to_owned(),
                ms => format!(
                    "`clusterctl health` will fail if an edge node has been absent for {}",
                    output::duration(ms)
                ),
            };
            super::policy::set(endpoints, format, "edge-policy", entry, &done).await
        }
        Command::Warm(arguments) => warm(endpoints, format, arguments).await,
    }
}

async fn list(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let (_, mut rows) = overview::look(endpoints).await?;
    let committed = rows
        .iter()
        .flat_map(|row| &row.reply)
        .map(|reply| reply.committed_index)
        .max();
    rows.retain(|row| row.member.is_edge());
    let lag = |row: &Row| Some(committed?.saturating_sub(row.reply.as_ref()?.applied_index));
    let cache = |row: &Row| row.reply.as_ref()?.cache;
    let state = |row: &Row| match &row.reply {
        None => "unreachable",
        Some(reply) if reply.ready => "ready",
        Some(reply) if reply.has_quorum() => "not ready",
        Some(_) => "cut off",
    };
    let cells = |row: &Row| {
        let of_cache = |show: fn(EdgeCache) -> Option<String>| cache(row).and_then(show);
        [
            Some(row.member.id.to_string()),
            Some(row.member.region.clone()).filter(|region| !region.is_empty()),
            Some(state(row).to_owned()),
            lag(row).map(|entries| entries.to_string()),
            of_cache(|cache| cache.state_age_ms.map(output::duration)),
            of_cache(|cache| {
                Some(format!(
                    "{} of {}",
                    size(cache.bytes),
                    size(cache.max_bytes)
                ))
            }),
            of_cache(|cache| Some(format!("{}%", cache.hit_percent()?))),
            of_cache(|cache| Some(size(cache.fetched_far_bytes))),
            of_cache(|cache| Some(size(cache.fetched_near_bytes))),
            row.member.absent_ms.map(output::duration),
        ]
        .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    };
    let columns = [
        "NODE",
        "REGION",
        "STATE",
        "LAG",
        "STATE AGE",
        "CACHE",
        "HIT RATE",
        "FETCHED FAR",
        "FETCHED NEAR",
        "ABSENT",
    ];
    output::list(
        format,
        &rows,
        columns,
        cells,
        |row| json!({ "id": row.member.id, "region": row.member.region, "state": state(row), "lag_entries": lag(row), "cache": cache(row), "absent_ms": row.member.absent_ms }),
    );
    Ok(())
}

/// An edge node and its latest response to the request to cache an image.
struct Warmed<'a> {
    edge: &'a Member,
    is_reachable: bool,
    reply: WarmReply,
}

impl<'a> Warmed<'a> {
    async fn ask(endpoints: &Endpoints, edge: &'a Member, image: WarmImage) -> Warmed<'a> {
        let call = async {
            Ok(EdgeClient::new(endpoints.of(edge).channel().await?)
                .warm(image)
                .await?
                .into_inner())
        };
        let outcome = timeout(CALL_TIMEOUT, Box::pin(call))
            .await
            .unwrap_or_else(|_| Err(CommandError::Unavailable("no response".to_owned())));
        let is_reachable = !outcome.as_ref().is_err_and(CommandError::may_pass);
        let state = if is_reachable {
            State::Failed
        } else {
            State::Fetching
        };
        let reply = outcome.unwrap_or_else(|error| WarmReply {
            state: state.into(),
            detail: error.to_string(),
            ..WarmReply::default()
        });
        Warmed {
            edge,
            is_reachable,
            reply,
        }
    }

    fn state(&self) -> String {
        if self.is_reachable {
            self.reply.state().as_str_name().to_lowercase()
        } else {
            "unavailable".to_owned()
        }
    }

    fn cells(&self) -> [String; 5] {
        let WarmReply {
            received_bytes,
            size_bytes,
            ..
        } = self.reply;
        let bytes = if size_bytes > 0 {
            format!("{} of {}", size(received_bytes), size(size_bytes))
        } else {
            "-".to_owned()
        };
        [
            self.edge.id.to_string(),
            self.edge.region.clone(),
            self.state(),
            bytes,
            self.reply.detail.clone(),
        ]
    }

    fn json(&self) -> serde_json::Value {
        json!({
            "id": self.edge.id, "region": self.edge.region, "state": self.state(), "size_bytes": self.reply.size_bytes,
            "received_bytes": self.reply.received_bytes, "detail": self.reply.detail,
        })
    }
}

async fn edges_in(endpoints: &Endpoints, regions: &[String]) -> Result<Vec<Member>, CommandError> {
    let mut edges = client::status(endpoints).await?.members;
    edges.retain(|edge| edge.is_edge() && (regions.is_empty() || regions.contains(&edge.region)));
    edges.sort_by_key(|edge| edge.id);
    match regions
        .iter()
        .find(|region| edges.iter().all(|edge| edge.region != **region))
    {
        Some(region) => Err(CommandError::Refused(format!(
            "the region {region:?} has no edge; see `{}`",
            endpoints.command("edge list")
        ))),
        None if edges.is_empty() => Err(CommandError::Refused(
            "the cluster has no edge nodes".to_owned(),
        )),
        None => Ok(edges),
    }
}

async fn warm(endpoints: &Endpoints, format: Format, arguments: Warm) -> Result<(), CommandError> {
    let (started, mut reported) = (Instant::now(), Instant::now());
    let mut edges = edges_in(endpoints, &arguments.regions).await?;
    for edge in &mut edges {
        // With --wait, use the normal timeouts for an unreachable edge, because it may come back while we wait.
        edge.is_silent_edge &= !arguments.wait;
    }
    let wanted = WarmImage {
        platforms: arguments.only.platforms.clone(),
        ..image(&arguments.image).map_err(|problem| CommandError::Usage(problem.to_owned()))?
    };
    let resolve = async || {
        Ok(EdgeClient::new(endpoints.channel().await?)
            .resolve(request_until(
                wanted.clone(),
                started + Duration::from_millis(arguments.timeout).max(CALL_TIMEOUT),
            ))
            .await?
            .into_inner())
    };
    let image = client::insist_through_election(endpoints, resolve).await?;

    let is_fetching = |one: &&Warmed<'_>| one.reply.state() == State::Fetching;
    let mut verified = BTreeSet::new();
    // Keep polling the edges that are already ready, to make sure that they still have the image at the end.
    let all = loop {
        let all = join_all(edges.iter().map(|edge| {
            Warmed::ask(
                endpoints,
                edge,
                WarmImage {
                    verify: !verified.contains(&edge.id),
                    ..image.clone()
                },
            )
        }))
        .await;
        verified.extend(
            all.iter()
                .filter(|one| one.is_reachable)
                .map(|one| one.edge.id),
        );
        let waiting = Vec::from_iter(all.iter().filter(is_fetching).map(Warmed::cells));
        if waiting.is_empty()
            || !arguments.wait
            || started.elapsed() >= Duration::from_millis(arguments.timeout)
        {
            break all;
        } else if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            for [id, _, state, bytes, detail] in waiting {
                eprintln!(
                    "clusterctl: node {id}: {state} {bytes} {}",
                    printable(&detail)
                );
            }
        }
        sleep(POLL_INTERVAL).await;
    };
    report(format, &arguments, &image, &all)
}

fn report(
    format: Format,
    arguments: &Warm,
    image: &WarmImage,
    all: &[Warmed<'_>],
) -> Result<(), CommandError> {
    if format == Format::Json {
        let edges = Vec::from_iter(all.iter().map(Warmed::json));
        println!(
            "{:#}",
            json!({ "repository": image.repository, "digest": image.reference, "edges": edges })
        );
    } else {
        println!("{}@{}", image.repository, image.reference);
        output::list(
            format,
            all,
            ["NODE", "REGION", "STATE", "RECEIVED", "DETAIL"],
            Warmed::cells,
            Warmed::json,
        );
    }
    // A placement rule may exclude the image from an edge. This counts as a failure only if the user passed `--region`,
    // or if the image is excluded from all edges.
    let may_exclude =
        arguments.regions.is_empty() && all.iter().any(|one| one.reply.state() != State::Excluded);
    let is_failure = |one: &&Warmed<'_>| match one.reply.state() {
        State::Ready => false,
        State::Partial => !arguments.allow_partial,
        State::Fetching => arguments.wait || !one.is_reachable,
        State::Excluded => !may_exclude,
        State::Failed => true,
    };
    match all.iter().filter(is_failure).count() {
        0 => Ok(()),
        failed => Err(CommandError::Refused(format!(
            "the image did not reach {failed} of {}",
            counted(all.len(), "edge")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_named_as_a_deployment_names_it() {
        for (text, reference) in [
            ("a/b:v1", "v1"),
            ("a/b@sha256:00", "sha256:00"),
            ("a/b:v1@sha256:00", "sha256:00"),
        ] {
            let parsed = image(text).unwrap();
            assert_eq!(
                (&*parsed.repository, &*parsed.reference),
                ("a/b", reference)
            );
        }
        for text in ["a/b", "a/b:", "host:5000/a/b:v1"] {
            assert!(image(text).is_err(), "{text}");
        }
    }
}
