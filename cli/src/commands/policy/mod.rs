//! Commands for policies, releases and resource files. Commands that add a rule do so by applying a generated document
//! with a single entry.

pub(crate) mod documents;
pub(crate) mod explain;
mod findings;
mod levels;
pub(crate) mod release;
pub(crate) mod retention;
pub(crate) mod rules;
pub(crate) mod scan;

use clap::Subcommand;
use proto::admin::policies_client::PoliciesClient;
use proto::admin::{ApplyReply, ApplyRequest, GetRequest, RemoveRequest};
use proto::calls;
use serde_json::{Value, json};
use tonic::{Request, Response};

use super::access::{change, report};
use crate::client::{CommandError, Connection, Endpoints, request};
use crate::output::{self, Format};
use crate::plan;

type Client = PoliciesClient<Connection>;
type Outcome = Result<(), CommandError>;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Keep tags from being moved or deleted.
    #[command(subcommand)]
    Immutable(rules::Immutable),
    /// Limit the storage that repositories may use.
    #[command(subcommand)]
    Quota(rules::Quota),
    /// Delete old tags automatically, according to rules.
    #[command(subcommand)]
    Retention(retention::Command),
    /// Scan images for vulnerabilities, and block pulls by severity.
    #[command(subcommand)]
    Scan(scan::Command),
    /// Verify cosign and notation signatures, and refuse unsigned images.
    #[command(subcommand)]
    Signature(rules::Signature),
    /// Move many tags atomically, or roll such a move back.
    #[command(subcommand)]
    Release(release::Command),
    /// Create or update resources from TOML or JSON files, atomically.
    Apply(documents::Files),
    /// Show how the resources differ from files. Exits with 1 if they do, and with 2 or 3 on an error.
    Diff(documents::Files),
    /// Print resources as a file for `apply`.
    Get(documents::Get),
    /// Show why an image is kept, where it is stored, and whether it can be pulled and pushed.
    Explain(explain::Arguments),
}

pub(crate) async fn run(endpoints: &Endpoints, format: Format, command: Command) -> Outcome {
    match command {
        Command::Immutable(command) => rules::immutable(endpoints, format, command).await,
        Command::Quota(command) => rules::quota(endpoints, format, command).await,
        Command::Retention(command) => retention::run(endpoints, format, command).await,
        Command::Scan(command) => scan::run(endpoints, format, command).await,
        Command::Signature(command) => rules::signature(endpoints, format, command).await,
        Command::Release(command) => release::run(endpoints, format, command).await,
        Command::Apply(files) => documents::apply(endpoints, format, files).await,
        Command::Diff(files) => documents::diff(endpoints, format, files).await,
        Command::Get(get) => documents::get(endpoints, format, get).await,
        Command::Explain(wanted) => explain::run(endpoints, format, wanted).await,
    }
}

async fn connect(endpoints: &Endpoints) -> Result<Client, CommandError> {
    Ok(Client::new(endpoints.connection().await?).max_decoding_message_size(256 << 20))
}

async fn apply_entry(
    endpoints: &Endpoints,
    format: Format,
    kind: &str,
    entry: Value,
) -> Result<ApplyReply, CommandError> {
    let wanted = ApplyRequest {
        document: json!({ kind: [entry] }).to_string(),
        ..ApplyRequest::default()
    };
    levels::check(endpoints, &wanted).await?;
    // The request has no deadline, because a new quota makes the node measure the existing content, which can take a
    // long time.
    match plan::submit(
        endpoints,
        format,
        calls::policies::APPLY,
        Request::new(wanted),
    )
    .await
    {
        Ok(reply) => Ok(reply.into_inner()),
        Err(CommandError::Refused(text)) => {
            let typed = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
            Err(CommandError::Refused(by_flag(
                &text,
                kind,
                &Vec::from_iter(typed),
            )))
        }
        Err(error) => Err(error),
    }
}

/// Rewrites a node's error message to name the flag that the user typed. The node's message refers to a key of the
/// generated document, which the user never saw.
fn by_flag(text: &str, kind: &str, typed: &[String]) -> String {
    let text = text.strip_prefix(&format!("{kind} 1: ")).unwrap_or(text);
    let renamed = text.split_once(": ").and_then(|(key, reason)| {
        // A repeatable flag is singular (`--key`) where the document's key is plural (`keys`).
        let wanted = format!("--{}", key.replace('_', "-"));
        let mut flags = typed.iter().filter_map(|word| word.split('=').next());
        let flag = flags.find(|flag| *flag == wanted || Some(*flag) == wanted.strip_suffix('s'))?;
        Some(format!("{flag}: {reason}"))
    });
    renamed.unwrap_or_else(|| text.to_owned())
}

async fn save(endpoints: &Endpoints, format: Format, kind: &str, entry: Value) -> Outcome {
    let mut reply = apply_entry(endpoints, format, kind, entry).await?;
    let name = reply.resources.pop().unwrap_or_default().name;
    report(
        format,
        Response::new(reply.change.unwrap_or_default()),
        &format!("saved the {kind} rule {name}"),
    );
    Ok(())
}

/// Creates or updates one resource of the given kind, and prints `done`.
pub(super) async fn set(
    endpoints: &Endpoints,
    format: Format,
    kind: &str,
    entry: Value,
    done: &str,
) -> Outcome {
    let reply = apply_entry(endpoints, format, kind, entry).await?;
    report(
        format,
        Response::new(reply.change.unwrap_or_default()),
        done,
    );
    Ok(())
}

/// Removes one resource of the given kind, and prints `done`.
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
    change(
        endpoints,
        format,
        calls::policies::REMOVE,
        request(wanted),
        done,
    )
    .await
}

async fn remove(endpoints: &Endpoints, format: Format, kind: &str, name: String) -> Outcome {
    let done = format!("removed the {kind} rule {name}");
    // The request has no deadline, because the node reads every tag that the rule covers, which can take a long time.
    change(
        endpoints,
        format,
        calls::policies::REMOVE,
        Request::new(RemoveRequest {
            kind: kind.to_owned(),
            name,
        }),
        &done,
    )
    .await
}

/// Prints the resources of one kind. `keys` selects the table's columns: each is a field of the resource, or `status`.
pub(super) async fn list<const N: usize>(
    endpoints: &Endpoints,
    format: Format,
    kind: &str,
    keys: [&str; N],
) -> Outcome {
    let listed = connect(endpoints)
        .await?
        .get(request(GetRequest {
            kinds: vec![kind.to_owned()],
            mine: false,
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
    // Replace the parser's error, which suggests passing the repository and tag as two arguments. These commands accept
    // only one.
    let invalid = |_| {
        CommandError::Usage(format!(
            "invalid reference {text:?}: expected REPOSITORY:TAG or REPOSITORY@DIGEST"
        ))
    };
    let (repository, reference) = split(text, None).map_err(invalid)?;
    Ok(proto::admin::ImageRequest {
        repository,
        reference,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_a_tag_gets_only_the_forms_that_work() {
        let said = format!("{:?}", image("shop/api").unwrap_err());
        assert!(
            said.contains("REPOSITORY:TAG or REPOSITORY@DIGEST"),
            "{said}"
        );
    }

    #[test]
    fn an_error_names_the_flag_that_was_typed() {
        let typed = ["add", "--keep-last=x", "--key", "a"].map(String::from);
        for (said, shown) in [
            (
                "retention 1: keep_last: expected a number",
                "--keep-last: expected a number",
            ),
            ("retention 1: keys: expected PEM", "--key: expected PEM"),
            (
                "retention 1: repositories: expected a name",
                "repositories: expected a name",
            ),
            ("no quorum", "no quorum"),
        ] {
            assert_eq!(by_flag(said, "retention", &typed), shown);
        }
    }
}
