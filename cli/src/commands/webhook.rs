//! `clusterctl webhook`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use proto::admin::{
    AddWebhookReply, AddWebhookRequest, ListWebhooksRequest, RemoveWebhookRequest, ResumeRequest,
    TestWebhookRequest, WebhookStatus,
};
use proto::calls;
use serde_json::json;

use super::access::{change, report};
use super::policy;
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::plan;
use crate::small_files::{read_certificates, read_text};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Post events to a URL from now on, and print the secret that signs them.
    Add(Add),
    /// List webhooks with their backlog and last error.
    List,
    /// Show the time and HTTP status of a webhook's last 20 delivery attempts, newest first.
    Deliveries {
        /// Webhook name.
        name: String,
    },
    /// Send one test message to a webhook. Exits with 1 unless the endpoint accepts it.
    Test {
        /// Webhook name.
        name: String,
    },
    /// Remove a webhook. Its undelivered events are dropped.
    Remove {
        /// Webhook name.
        name: String,
    },
    /// Resume the webhooks that a restore has paused. They then deliver the events since the backup.
    Resume,
    /// Allow team owners to send webhooks to a host. `get allowed-host` lists the allowed hosts.
    Allow {
        /// A host or pattern, such as ci.example.com, '*.example.com' or 10.0.0.5:8080.
        host: String,
    },
    /// Undo `webhook allow`. Webhooks of team owners stop delivering to the host.
    Disallow {
        /// The host, exactly as given to `webhook allow`.
        host: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Webhook name.
    name: String,
    /// An http or https URL.
    url: String,
    /// The payload format: Docker registry notifications, CloudEvents, or messages for Slack and compatible chats. The
    /// default is docker.
    #[arg(long, value_parser = ["docker", "cloudevents", "slack"], ignore_case = true)]
    format: Option<String>,
    /// Only these actions, such as tag.delete or '*'. tag.update selects every event that gives a tag a new image. The
    /// default is 'manifest.*' and 'tag.*', or for Slack tag.update, quota.warning and scan.refuse.
    #[arg(long = "action", value_name = "PATTERN", value_delimiter = ',')]
    actions: Vec<String>,
    /// Only these repositories, such as 'team/*'.
    #[arg(long = "repos", value_name = "PATTERN", value_delimiter = ',')]
    repositories: Vec<String>,
    /// A header to send, as 'Name: value'. It is stored encrypted.
    #[arg(long = "header", value_name = "HEADER")]
    headers: Vec<String>,
    /// A file with one 'Name: value' header per line, or - for standard input.
    #[arg(long, value_name = "FILE")]
    header_file: Option<PathBuf>,
    /// A PEM file with the endpoint's CA.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// While the endpoint fails, keep this many events and drop older ones. The default is 100000.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    max_backlog: Option<u64>,
    /// Change an existing webhook. It keeps its secret, its backlog and the options that you omit, and retries at once.
    #[arg(long)]
    replace: bool,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add(arguments) => add(endpoints, format, arguments).await?,
        Command::Test { name } => test(endpoints, format, name).await?,
        Command::Deliveries { name } => deliveries(endpoints, format, &name).await?,
        Command::Resume => {
            let wanted = request(ResumeRequest {
                webhooks: true,
                backups: false,
            });
            let change = client::events(endpoints).await?.resume(wanted).await?;
            report(format, change, "the webhooks are resumed");
        }
        Command::Allow { host } => {
            let (entry, done) = (json!({ "host": host }), format!("allowed {host}"));
            policy::set(endpoints, format, "allowed-host", entry, &done).await?;
        }
        Command::Disallow { host } => {
            let done = format!("disallowed {host}");
            policy::unset(endpoints, format, "allowed-host", &host, &done).await?;
        }
        Command::List => {
            let webhooks = all(endpoints).await?;
            let columns = [
                "NAME",
                "URL",
                "FORMAT",
                "DELIVERED",
                "BACKLOG",
                "DROPPED",
                "STATE",
            ];
            output::list(format, &webhooks, columns, row, |one| json!(one));
        }
        Command::Remove { name } => {
            let done = format!("removed webhook {name}");
            change(
                endpoints,
                format,
                calls::events::REMOVE_WEBHOOK,
                request(RemoveWebhookRequest { name }),
                &done,
            )
            .await?;
        }
    }
    Ok(())
}

async fn all(endpoints: &Endpoints) -> Result<Vec<WebhookStatus>, CommandError> {
    let mut events = client::events(endpoints).await?;
    Ok(events
        .list_webhooks(request(ListWebhooksRequest {}))
        .await?
        .into_inner()
        .webhooks)
}

async fn deliveries(endpoints: &Endpoints, format: Format, name: &str) -> Result<(), CommandError> {
    let webhook = all(endpoints)
        .await?
        .into_iter()
        .find(|one| one.name.eq_ignore_ascii_case(name));
    let missing = || {
        CommandError::Refused(format!(
            "the webhook {name} does not exist; see `clusterctl webhook list`"
        ))
    };
    let row = |one: &proto::resource::WebhookDelivery| {
        let status = if one.status == 0 {
            "no response".to_owned()
        } else {
            one.status.to_string()
        };
        [
            output::moment(one.unix_ms),
            status,
            one.sequence.to_string(),
        ]
    };
    output::list(
        format,
        &webhook.ok_or_else(missing)?.deliveries,
        ["WHEN (UTC)", "STATUS", "EVENT"],
        row,
        |one| json!(one),
    );
    Ok(())
}

async fn add(endpoints: &Endpoints, format: Format, add: Add) -> Result<(), CommandError> {
    let name = add.name.clone();
    let added = plan::submit(
        endpoints,
        format,
        calls::events::ADD_WEBHOOK,
        request(add.into_request()?),
    );
    let AddWebhookReply { secret } = added.await?.into_inner();
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "name": name, "secret": Some(&secret).filter(|text| !text.is_empty()) })
        ),
        Format::Table if secret.is_empty() => {
            println!("changed webhook {name}; it keeps its secret")
        }
        Format::Table => {
            eprintln!("added webhook {name}; its signing secret is shown only this once:");
            println!("{secret}");
        }
    }
    Ok(())
}

async fn test(endpoints: &Endpoints, format: Format, name: String) -> Result<(), CommandError> {
    let wanted = request(TestWebhookRequest { name: name.clone() });
    client::events(endpoints)
        .await?
        .test_webhook(wanted)
        .await?;
    match format {
        Format::Json => println!("{:#}", json!({ "name": name, "is_delivered": true })),
        Format::Table => println!("the endpoint of {name} accepted the test message"),
    }
    Ok(())
}

impl Add {
    fn into_request(mut self) -> Result<AddWebhookRequest, CommandError> {
        self.headers.extend(
            read_text(self.header_file.as_deref())?
                .lines()
                .filter(|line| !line.trim().is_empty())
                .map(str::to_owned),
        );
        Ok(AddWebhookRequest {
            name: self.name,
            url: self.url,
            format: self.format.unwrap_or_default(),
            actions: self.actions,
            repositories: self.repositories,
            headers: self.headers,
            ca_pem: read_certificates(self.ca_file.as_deref())?,
            max_backlog: self.max_backlog.unwrap_or_default(),
            replace: self.replace,
        })
    }
}

fn row(one: &WebhookStatus) -> [String; 7] {
    [
        one.name.clone(),
        one.url.clone(),
        one.format.clone(),
        one.delivered.to_string(),
        one.backlog.to_string(),
        one.dropped.to_string(),
        match one.failures {
            _ if one.is_paused => "paused by a restore".to_owned(),
            0 => "ok".to_owned(),
            failures => format!("failed {failures} times: {}", one.last_error),
        },
    ]
}
