//! `clusterctl requests`.

use clap::Args;
use proto::admin::health_client::HealthClient;
use proto::admin::{AccountTraffic, ListRequestsRequest, RecentRequest};
use serde_json::json;

use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Only requests for these repositories, such as shop/api or 'shop/*'.
    #[arg(long, value_name = "PATTERN")]
    repository: Option<String>,
    /// Only requests by this principal, such as ann or 'robot:*'. The principal's failed logins are included.
    #[arg(long, value_name = "PATTERN")]
    principal: Option<String>,
    /// Only the request with this ID, from the header X-Request-Id or from an error.
    #[arg(long)]
    id: Option<String>,
    /// Only requests of this kind.
    #[arg(long, value_parser = ["refused", "not-found", "failed", "slow"])]
    kind: Option<String>,
    /// List the busiest accounts of the last five minutes instead of single requests. All requests under /v2/ count,
    /// including successful ones.
    #[arg(long, value_parser = ["account"], conflicts_with_all = ["repository", "id", "kind"])]
    by: Option<String>,
    /// Maximum number of requests or accounts to list.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let wanted = request(ListRequestsRequest {
        repository: arguments.repository.unwrap_or_default(),
        principal: arguments.principal.unwrap_or_default(),
        request_id: arguments.id.unwrap_or_default(),
        kind: arguments.kind.unwrap_or_default(),
        limit: arguments.limit + 1,
        by_account: arguments.by.is_some(),
    });
    let mut health = HealthClient::new(endpoints.connection().await?);
    let mut listed = health.list_requests(wanted).await?.into_inner();
    output::cut(&mut listed.requests, arguments.limit as usize, "request");
    output::cut(&mut listed.accounts, arguments.limit as usize, "account");
    output::count_listed(listed.requests.len() + listed.accounts.len());
    match format {
        Format::Json => println!("{:#}", json!(listed)),
        Format::Table if arguments.by.is_some() => {
            let row = |one: &AccountTraffic| {
                [
                    one.principal.clone(),
                    one.requests.to_string(),
                    output::size(one.received_bytes),
                    output::size(one.sent_bytes),
                ]
            };
            output::rows(
                ["ACCOUNT", "REQUESTS", "PUSHED", "PULLED"],
                listed.accounts.iter().map(row),
            );
        }
        Format::Table if listed.requests.is_empty() => {
            println!(
                "found no refused, failed or slow request for this search; a node keeps its list \
                 of such requests only until it restarts"
            );
        }
        Format::Table => output::rows(
            [
                "WHEN (UTC)",
                "NODE",
                "WHO",
                "CLIENT",
                "REQUEST",
                "OUTCOME",
                "TOOK",
                "BYTES",
                "ID",
                "REASON",
            ],
            listed.requests.iter().map(row),
        ),
    }
    for node in &listed.unreachable_nodes {
        output::remark(
            "warning",
            &format!("node {node} did not report its requests"),
        );
    }
    Ok(())
}

fn row(one: &RecentRequest) -> [String; 10] {
    let path = one
        .path
        .strip_prefix("/v2/")
        .filter(|_| !one.repository.is_empty());
    let path = match (path, one.path.rsplit_once("sha256:")) {
        (Some("token"), _) => format!("token for {}", one.repository),
        (Some(_), Some((start, hex))) => {
            format!("{}sha256:{hex:.12}", start.trim_start_matches("/v2/"))
        }
        _ => path.unwrap_or(&one.path).to_owned(),
    };
    [
        output::moment(one.unix_ms),
        one.node_id.to_string(),
        one.principal.clone(),
        one.client.clone(),
        format!("{} {path}", one.method),
        format!("{} {}", one.status, one.kind),
        output::duration(one.duration_ms),
        output::size(one.received_bytes + one.sent_bytes),
        one.request_id.clone(),
        one.reason.clone(),
    ]
}
