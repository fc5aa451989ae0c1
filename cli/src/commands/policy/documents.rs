//! `clusterctl apply` and `get`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use proto::admin::{ApplyRequest, GetRequest};
use serde_json::{Value, json};

use super::{Client, Outcome};
use crate::client::{CommandError, request};
use crate::commands::access::{read_input, report};
use crate::output::{self, Format};

const FILE_MAX_BYTES: u64 = 2 << 20;

#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// The file, or - for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Also delete the rules, grants, memberships and trusted keys that the file leaves out, of the kinds that it names.
    #[arg(long)]
    prune: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Kinds, such as quota or grant. The default is all; those that are made with a secret are printed as comments.
    kinds: Vec<String>,
}

pub(super) fn read(path: &Path) -> Result<String, CommandError> {
    String::from_utf8(read_input(path, FILE_MAX_BYTES)?)
        .map_err(|_| CommandError::Usage(format!("{}: not UTF-8; save it as such", path.display())))
}

pub(super) async fn apply(client: &mut Client, format: Format, apply: Apply) -> Outcome {
    let reply = client
        .apply(ApplyRequest {
            document: read(&apply.file)?,
            dry_run: apply.dry_run,
            prune: apply.prune,
        })
        .await?
        .into_inner();
    if format == Format::Json {
        println!("{:#}", json!(reply));
        return Ok(());
    }
    for one in reply.resources.iter().filter(|one| one.action != "keep") {
        println!(
            "{} {} {}",
            one.action,
            one.kind,
            output::printable(&one.name)
        );
    }
    for warning in &reply.warnings {
        eprintln!("clusterctl: warning: {}", output::printable(warning));
    }
    match reply.change {
        Some(change) => report(format, tonic::Response::new(change), "applied"),
        None => println!("dry run: nothing was changed"),
    }
    Ok(())
}

pub(super) async fn get(client: &mut Client, format: Format, get: Get) -> Outcome {
    let (mut all, is_all) = (BTreeMap::<String, Vec<Value>>::new(), get.kinds.is_empty());
    for one in client
        .get(request(GetRequest { kinds: get.kinds }))
        .await?
        .into_inner()
        .resources
    {
        let entry: Value = serde_json::from_str(&one.json).unwrap_or_default();
        if format == Format::Json {
            // JSON has no comments, and what is printed should apply.
            all.entry(one.kind)
                .or_default()
                .extend((one.is_applicable || !is_all).then_some(entry));
            continue;
        }
        let text = toml::to_string(&json!({ one.kind: [entry] }))
            .map_err(|error| CommandError::Refused(error.to_string()))?;
        text.lines()
            .for_each(|line| println!("{}{line}", if one.is_applicable { "" } else { "# " }));
        println!();
    }
    if format == Format::Json {
        println!("{:#}", json!(all));
    }
    Ok(())
}
