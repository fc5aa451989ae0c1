//! `clusterctl events`.

use std::time::Duration;

use clap::Args;
use proto::admin::{EventFeed, FeedRequest};
use proto::record::Event;
use serde_json::json;

use super::audit;
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

const WAIT_MS: u64 = 15_000;
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Start after this sequence number; 0 starts at the oldest event. The default is 0, but --follow by default prints
    /// only new events.
    #[arg(long, value_name = "SEQUENCE", value_parser = sequence)]
    since: Option<u64>,
    /// Wait for further events. With an operator's credentials, continue on another node if one fails.
    #[arg(long, short)]
    follow: bool,
    /// Only these actions, such as manifest.push or '*.delete'.
    #[arg(long, value_name = "PATTERN")]
    action: Option<String>,
    /// Only changes to this repository, resource or node.
    #[arg(long, value_name = "PATTERN")]
    target: Option<String>,
}

fn sequence(text: &str) -> Result<u64, &'static str> {
    text.parse()
        .map_err(|_| "expected an event's sequence number; for a time, use `audit list --since`")
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let follow = arguments.follow;
    let endpoints = &if follow {
        endpoints.with_members().await?
    } else {
        endpoints.clone()
    };
    let mut wanted = FeedRequest {
        since: arguments.since.or((!follow).then_some(0)),
        wait_ms: 0,
        action: arguments.action.unwrap_or_default(),
        target: arguments.target.unwrap_or_default(),
    };
    let (mut connection, mut cluster_id, mut is_failing) = (None, None, false);
    loop {
        let feed: Result<EventFeed, CommandError> = async {
            let mut events = match connection.take() {
                Some(events) => events,
                None => client::events(endpoints).await?,
            };
            let feed = events
                .feed(client::request(wanted.clone()))
                .await?
                .into_inner();
            connection = Some(events);
            Ok(feed)
        }
        .await;
        match feed {
            Ok(feed) => {
                if *cluster_id.get_or_insert_with(|| feed.cluster_id.clone()) != feed.cluster_id {
                    return Err(CommandError::Refused(
                        "cannot continue following events: the cluster was restored or replaced, \
                         and now has a different event history"
                            .to_owned(),
                    ));
                }
                output::count_listed(feed.events.len());
                feed.events.iter().for_each(|event| print(format, event));
                if !follow && feed.next == feed.latest {
                    return Ok(());
                }
                // A node does not let a login wait for the next event.
                if feed.next == feed.latest && endpoints.server().is_some() {
                    tokio::time::sleep(RETRY).await;
                }
                (wanted.since, wanted.wait_ms, is_failing) = (Some(feed.next), WAIT_MS, false);
            }
            Err(error) if follow && error.may_pass() => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("clusterctl: {error}; retrying");
                }
                endpoints.pass_over();
                tokio::time::sleep(RETRY).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Prints an event on a single line, so that a consumer can process events as they arrive.
fn print(format: Format, event: &Event) {
    match format {
        Format::Json => println!("{}", json!(event)),
        Format::Table => println!(
            "{}",
            output::printable(audit::row(event).join("  ").trim_end())
        ),
    }
}
