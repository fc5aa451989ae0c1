//! Commands for policies, releases and documents. A command that adds a rule applies a document of one entry.

pub(crate) mod documents;
pub(crate) mod release;
pub(crate) mod retention;
pub(crate) mod rules;
pub(crate) mod scan;

use clap::Subcommand;
use proto::admin::policies_client::PoliciesClient;
use proto::admin::{ApplyRequest, GetRequest, RemoveRequest};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::access::report;
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};

type Client = PoliciesClient<Channel>;
type Outcome = Result<(), CommandError>;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Keep tags from being moved or deleted.
    #[command(subcommand)]
    Immutable(rules::Immutable),
    /// Limit what repositories may store.
    #[command(subcommand)]
    Quota(rules::Quota),
    /// Delete old tags by rules.
    #[command(subcommand)]
    Retention(retention::Command),
    /// Scan images for vulnerabilities, and block pulls by severity.
    #[command(subcommand)]
    Scan(scan::Command),
    /// Verify cosign and notation signatures, and refuse unsigned images.
    #[command(subcommand)]
    Signature(rules::Signature),
    /// Move many tags at once, and move them back.
    #[command(subcommand)]
    Release(release::Command),
    /// Make resources what a TOML or JSON file says: all of them, or none.
    Apply(documents::Apply),
    /// Print resources as a file for `apply`.
    Get(documents::Get),
}

pub(crate) async fn run(endpoints: &Endpoints, format: Format, command: Command) -> Outcome {
    let client = &mut Client::new(endpoints.channel().await?).max_decoding_message_size(256 << 20);
    match command {
        Command::Immutable(command) => rules::immutable(client, format, command).await,
        Command::Quota(command) => rules::quota(client, format, command).await,
        Command::Retention(command) => retention::run(client, format, command).await,
        Command::Scan(command) => scan::run(client, format, command).await,
        Command::Signature(command) => rules::signature(client, format, command).await,
        Command::Release(command) => release::run(client, format, command).await,
        Command::Apply(apply) => documents::apply(client, format, apply).await,
        Command::Get(get) => documents::get(client, format, get).await,
    }
}

async fn save(client: &mut Client, format: Format, kind: &str, entry: Value) -> Outcome {
    let document = json!({ kind: [entry] }).to_string();
    // No deadline: a new quota counts what exists.
    let mut reply = client
        .apply(ApplyRequest {
            document,
            ..ApplyRequest::default()
        })
        .await?
        .into_inner();
    let name = reply.resources.pop().unwrap_or_default().name;
    report(
        format,
        tonic::Response::new(reply.change.unwrap_or_default()),
        &format!("saved the {kind} rule {name}"),
    );
    Ok(())
}

/// Applies one entry, for the commands of other topics.
pub(super) async fn set(
    endpoints: &Endpoints,
    format: Format,
    kind: &str,
    entry: Value,
    done: &str,
) -> Outcome {
    let wanted = ApplyRequest {
        document: json!({ kind: [entry] }).to_string(),
        ..ApplyRequest::default()
    };
    let reply = Client::new(endpoints.channel().await?)
        .apply(request(wanted))
        .await?;
    report(
        format,
        reply.map(|reply| reply.change.unwrap_or_default()),
        done,
    );
    Ok(())
}

/// The inverse of [`set`].
pub(super) async fn unset(
    endpoints: &Endpoints,
    format: Format,
    kind: &str,
    name: &str,
    done: &str,
) -> Outcome {
    let wanted = RemoveRequest {
        kind: kind.to_owned(),
        name: name.to_lowercase(),
    };
    report(
        format,
        Client::new(endpoints.channel().await?)
            .remove(request(wanted))
            .await?,
        done,
    );
    Ok(())
}

/// A node of version 0.2.0 refuses the key even if it is empty.
fn with_exempt(mut entry: Value, exempt: Vec<String>) -> Value {
    if !exempt.is_empty() {
        entry["exempt"] = exempt.into();
    }
    entry
}

async fn remove(client: &mut Client, format: Format, kind: &str, name: String) -> Outcome {
    let done = format!("removed the {kind} rule {name}");
    report(
        format,
        client
            .remove(request(RemoveRequest {
                kind: kind.to_owned(),
                name,
            }))
            .await?,
        &done,
    );
    Ok(())
}

/// `keys` are those of an entry, or `status`.
async fn list<const N: usize>(
    client: &mut Client,
    format: Format,
    kind: &str,
    keys: [&str; N],
) -> Outcome {
    let listed = client
        .get(request(GetRequest {
            kinds: vec![kind.to_owned()],
        }))
        .await?
        .into_inner()
        .resources;
    let entry = |one: proto::admin::DescribedResource| {
        let mut entry: Value = serde_json::from_str(&one.json).unwrap_or_default();
        if !one.status.is_empty() {
            entry["status"] = one.status.into();
        }
        entry
    };
    let cell = |entry: &Value, key: &str| match &entry[key] {
        Value::String(pem) if key == "keys" => pem.matches("-----BEGIN").count().to_string(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items
            .iter()
            .flat_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(","),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    };
    let (entries, columns) = (
        Vec::from_iter(listed.into_iter().map(entry)),
        keys.map(|key| key.replace('_', " ").to_uppercase()),
    );
    output::list(
        format,
        &entries,
        columns.each_ref().map(String::as_str),
        |entry| keys.map(|key| cell(entry, key)),
        Value::clone,
    );
    Ok(())
}

fn image(text: &str) -> Result<proto::admin::ImageRequest, CommandError> {
    let split = if text.contains('@') {
        crate::reference::with_digest
    } else {
        crate::reference::with_tag
    };
    split(text, None).map(|(repository, reference)| proto::admin::ImageRequest {
        repository,
        reference,
    })
}
