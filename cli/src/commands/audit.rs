//! `clusterctl audit`.

use clap::{Args, Subcommand};
use proto::admin::{ListEventsRequest, RetentionRequest, VerifyEventsReply, VerifyEventsRequest};
use proto::record::Event;
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::values::{duration_ms, kept_ms, period_ms};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List changes, newest first.
    List(Filter),
    /// Verify the hash chain on every node. Exits with 1 if it is broken or a node is unreachable.
    Verify {
        /// The HEAD value that an earlier run printed. Checking against it detects a log that was rewritten entirely.
        #[arg(long, value_name = "SEQUENCE:HASH", value_parser = anchor)]
        anchor: Option<VerifyEventsRequest>,
    },
    /// Show or set how many events are kept, and for how long.
    Retention {
        /// Keep at most this many events.
        #[arg(long, value_name = "COUNT")]
        max_events: Option<u64>,
        /// Keep events for at most this long, such as 400d.
        #[arg(long, value_name = "DURATION", value_parser = |text: &str| kept_ms(text, period_ms))]
        max_age: Option<u64>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Filter {
    /// Maximum number of events to list.
    #[arg(long, default_value_t = 100)]
    limit: u32,
    /// Only changes by this principal, such as ann, 'robot:*' or group:developers.
    #[arg(long, value_name = "PATTERN")]
    principal: Option<String>,
    /// Only these actions, such as manifest.push, 'tag.*' or delete.
    #[arg(long, value_name = "PATTERN")]
    action: Option<String>,
    /// Only changes to this repository, REPOSITORY:TAG, digest, resource or node.
    #[arg(long, value_name = "PATTERN")]
    target: Option<String>,
    /// Only changes within this time, such as 24h, or since this time in UTC, such as 2026-12-24 or '2026-12-24 18:00'.
    #[arg(long, value_name = "TIME", value_parser = since_unix_ms)]
    since: Option<u64>,
    /// Only changes before this time in UTC. A date such as 2026-12-31 includes that whole day.
    #[arg(long, value_name = "TIME", value_parser = until_unix_ms)]
    until: Option<u64>,
}

fn until_unix_ms(text: &str) -> Result<u64, &'static str> {
    input::end_of(text, output::now_ms()).map_or_else(|| since_unix_ms(text), Ok)
}

fn since_unix_ms(text: &str) -> Result<u64, &'static str> {
    let now_ms = output::now_ms();
    let ago = duration_ms(text).ok().map(|ms| now_ms.saturating_sub(ms));
    ago.or_else(|| input::moment(text, now_ms)).ok_or(
        "expected a duration such as 24h, or a time such as 2026-12-24 or '2026-12-24 18:00'",
    )
}

fn anchor(text: &str) -> Result<VerifyEventsRequest, &'static str> {
    let parsed = text.split_once(':').and_then(|(sequence, hash)| {
        Some(VerifyEventsRequest {
            anchor_sequence: sequence.parse().ok()?,
            anchor_hash: hex::decode(hash).ok()?.into(),
        })
    });
    parsed.ok_or("expected SEQUENCE:HASH, as `audit verify` prints it")
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::List(filter) => {
            let columns = [
                "SEQUENCE",
                "WHEN (UTC)",
                "WHO",
                "ACTION",
                "TARGET",
                "DETAIL",
            ];
            output::list(
                format,
                &list(endpoints, filter).await?,
                columns,
                row,
                as_json,
            );
        }
        Command::Verify { anchor } => verify(endpoints, format, anchor.unwrap_or_default()).await?,
        Command::Retention {
            max_events,
            max_age,
        } => {
            let wanted = RetentionRequest {
                max_events,
                max_age_ms: max_age,
            };
            let kept = client::audit(endpoints)
                .await?
                .retention(request(wanted))
                .await?
                .into_inner();
            match format {
                Format::Json => println!(
                    "{:#}",
                    json!({ "max_events": kept.max_events, "max_age_ms": kept.max_age_ms })
                ),
                Format::Table => println!(
                    "keeping at most {} events, for at most {}",
                    kept.max_events,
                    output::duration(kept.max_age_ms)
                ),
            }
        }
    }
    Ok(())
}

async fn list(endpoints: &Endpoints, filter: Filter) -> Result<Vec<Event>, CommandError> {
    let mut wanted = ListEventsRequest {
        before: 0,
        limit: filter.limit.saturating_add(1),
        principal: filter.principal.unwrap_or_default(),
        action: filter.action.unwrap_or_default(),
        target: filter.target.unwrap_or_default(),
        since_unix_ms: filter.since.unwrap_or(0),
        until_unix_ms: filter.until,
    };
    let (mut audit, mut events) = (client::audit(endpoints).await?, Vec::new());
    while wanted.limit > 0 {
        let page = audit.list(request(wanted.clone())).await?.into_inner();
        wanted.limit = wanted
            .limit
            .saturating_sub(u32::try_from(page.events.len()).unwrap_or(u32::MAX));
        wanted.before = page.next;
        output::notes(&page.notes);
        events.extend(page.events);
        if page.next == 0 {
            break;
        }
    }
    output::cut(&mut events, filter.limit as usize, "event");
    Ok(events)
}

pub(super) fn row(event: &Event) -> [String; 6] {
    let short_digest = event.digest.get(..19).unwrap_or_default();
    let detail = [event.tags.join(",").as_str(), short_digest, &event.detail].join(" ");
    [
        event.sequence.to_string(),
        output::moment(event.unix_ms),
        if event.principal.is_empty() {
            "-".to_owned()
        } else {
            event.principal.clone()
        },
        event.action.clone(),
        event.target.clone(),
        detail.trim().to_owned(),
    ]
}

fn as_json(event: &Event) -> Value {
    json!({
        "sequence": event.sequence,
        "revision": event.revision,
        "unix_ms": event.unix_ms,
        "principal": event.principal,
        "node": event.node,
        "action": event.action,
        "target": event.target,
        "digest": Some(&event.digest).filter(|digest| !digest.is_empty()),
        "tags": event.tags,
        "detail": event.detail,
        "hash": hex::encode(&event.hash),
    })
}

/// The result of verifying the audit log on one node.
struct Verdict {
    node: u64,
    events: u64,
    head: String,
    fault: Option<String>,
}

async fn verify(
    endpoints: &Endpoints,
    format: Format,
    mut anchor: VerifyEventsRequest,
) -> Result<(), CommandError> {
    let members = client::expected_members(endpoints).await?;
    let clients =
        client::on_each(endpoints, &members, async |node| client::audit(node).await).await;
    let (mut verdicts, has_anchor) = (Vec::new(), anchor.anchor_sequence > 0);
    for (node, audit) in clients {
        let asked =
            async { Ok::<_, CommandError>(audit?.verify(anchor.clone()).await?.into_inner()) };
        let reply = asked.await.unwrap_or_else(|error| VerifyEventsReply {
            chain: None,
            fault: error.to_string(),
        });
        let chain = reply.chain.unwrap_or_default();
        verdicts.push(Verdict {
            node,
            events: chain.last - chain.removed,
            head: format!("{}:{}", chain.last, hex::encode(&chain.last_hash)),
            fault: Some(reply.fault.clone()).filter(|fault| !fault.is_empty()),
        });
        // Require the next node's hash chain to contain this node's latest hash. Checking each node separately would
        // miss a chain that was rewritten consistently on one node.
        if !has_anchor && reply.fault.is_empty() {
            (anchor.anchor_sequence, anchor.anchor_hash) = (chain.last, chain.last_hash);
        }
    }
    output::list(
        format,
        &verdicts,
        ["NODE", "EVENTS", "HEAD", "RESULT"],
        |one| {
            [
                one.node.to_string(),
                one.events.to_string(),
                one.head.clone(),
                one.fault.clone().unwrap_or("intact".to_owned()),
            ]
        },
        |one| json!({ "node": one.node, "events": one.events, "head": one.head, "fault": one.fault }),
    );
    if verdicts.is_empty() || verdicts.iter().any(|one| one.fault.is_some()) {
        return Err(CommandError::Refused(
            "the audit log could not be verified on at least one node".to_owned(),
        ));
    }
    Ok(())
}
