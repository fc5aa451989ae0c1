//! Implements `clusterctl upstream`, which manages the registries for which the cluster is a pull-through cache.

use clap::{Args, Subcommand};
use input::counted;
use proto::admin::{AddUpstreamRequest, ListRemotesRequest, RemoteName, UpstreamStatus};
use proto::calls;
use proto::resource::Upstream;
use serde_json::json;

use super::access::change;
use super::remote::Connection;
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::values;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Serve another registry's repositories under NAME/, fetching them when they are first pulled.
    Add(Box<Add>),
    /// List upstreams and the sizes of their caches.
    List,
    /// Remove an upstream and delete its cached images. Imported images and images with an immutable tag stay.
    Remove {
        /// Upstream name.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The upstream's name, which is also the prefix of its repositories' names.
    name: String,
    /// The registry, such as docker.io or https://ghcr.io.
    url: String,
    /// Also serve the upstream's repositories without the NAME/ prefix, for docker's registry-mirrors. A local
    /// repository of the same name takes precedence.
    #[arg(long)]
    default: bool,
    /// The registry host that containerd sends in its ns parameter to select this upstream. The default is the URL's
    /// host.
    #[arg(long, value_name = "HOST")]
    namespace: Option<String>,
    /// How long a cached tag is served before it is checked against the upstream again; 0 checks on every pull.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = values::duration_or_zero_ms)]
    ttl: u64,
    /// Evict the least recently pulled images when the cache exceeds this size.
    #[arg(long, value_name = "SIZE", value_parser = values::size_bytes)]
    max_size: Option<u64>,
    /// Evict images that were not pulled for this long; 0 keeps them.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = |text: &str| values::kept_ms(text, values::period_or_zero_ms))]
    max_idle: u64,
    /// Change an existing upstream. It keeps its cache, and the options that you omit.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add(add) => {
            let done = format!(
                "{1} upstream {0}; pull from it as {0}/REPOSITORY",
                add.name.to_lowercase(),
                if add.replace { "saved" } else { "added" }
            );
            let upstream = Upstream {
                endpoint: Some(add.connection.endpoint(add.url)?),
                namespace: add.namespace.unwrap_or_default(),
                is_default: add.default,
                ttl_ms: add.ttl,
                max_bytes: add.max_size.unwrap_or(0),
                max_idle_ms: add.max_idle,
            };
            let (password, proxy) = (add.connection.password()?, add.connection.proxy);
            let add = AddUpstreamRequest {
                name: add.name,
                upstream: Some(upstream),
                password,
                proxy,
                replace: add.replace,
            };
            change(
                endpoints,
                format,
                calls::remotes::ADD_UPSTREAM,
                request(add),
                &done,
            )
            .await?;
        }
        Command::List => {
            let listed = client::remotes(endpoints)
                .await?
                .list_upstreams(request(ListRemotesRequest {}))
                .await?
                .into_inner()
                .upstreams;
            print(format, &listed);
            if format == Format::Table && !listed.is_empty() {
                warn_of_failures(endpoints).await?;
            }
        }
        Command::Remove { name } => {
            let done = format!("removed upstream {name} and its cache");
            // This request has no deadline, because deleting a large cache can take a long time.
            change(
                endpoints,
                format,
                calls::remotes::REMOVE_UPSTREAM,
                tonic::Request::new(RemoteName { name }),
                &done,
            )
            .await?;
        }
    }
    Ok(())
}

/// Prints a warning for each upstream that is failing on some node. Uses the cluster-wide health report, because each
/// node knows only about its own fetches.
async fn warn_of_failures(endpoints: &Endpoints) -> Result<(), CommandError> {
    for job in super::health::verdict(endpoints).await?.jobs {
        if let Some(name) = job.name.strip_prefix("upstream:") {
            let text = format!(
                "the upstream {name} fails on node {}: {}",
                job.node_id, job.last_error
            );
            output::remark("warning", &text);
        }
    }
    Ok(())
}

fn print(format: Format, listed: &[UpstreamStatus]) {
    let columns = [
        "NAME",
        "URL",
        "NAMESPACE",
        "DEFAULT",
        "TTL",
        "MANIFESTS",
        "SIZE",
        "MAX SIZE",
        "MAX IDLE",
    ];
    output::list(format, listed, columns, row, |one| json!(one));

    for one in listed.iter().filter(|one| one.kept_manifests > 0) {
        output::remark(
            "note",
            &format!(
                "image sets keep {} of {} from being evicted from the cache",
                counted(one.kept_manifests, "manifest"),
                one.name
            ),
        );
    }
}

fn row(one: &UpstreamStatus) -> [String; 9] {
    let upstream = one.upstream.clone().unwrap_or_default();
    let limit = |value: u64, show: fn(u64) -> String| {
        if value == 0 {
            "-".to_owned()
        } else {
            show(value)
        }
    };
    [
        one.name.clone(),
        upstream.endpoint.unwrap_or_default().url,
        upstream.namespace,
        if upstream.is_default { "yes" } else { "no" }.to_owned(),
        output::duration(upstream.ttl_ms),
        one.cached_manifests.to_string(),
        output::size(one.cached_bytes),
        limit(upstream.max_bytes, output::size),
        limit(upstream.max_idle_ms, output::duration),
    ]
}
