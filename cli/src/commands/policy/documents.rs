//! `clusterctl apply`, `diff` and `get`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use proto::admin::{ApplyReply, ApplyRequest, DescribedResource, GetRequest, NamedDocument};
use proto::calls::policies::APPLY;
use serde_json::{Value, json};
use tonic::Request;

use super::{Outcome, connect};
use crate::client::{CommandError, Endpoints, request};
use crate::commands::access::report;
use crate::output::{self, Format};
use crate::plan::{self, Change};
use crate::review::Review;
use crate::small_files::read_input;

const FILE_MAX_BYTES: u64 = 2 << 20;
const DEPTH_MAX: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// A file, - for standard input, or a directory. The .toml and .json files of a directory are treated as one
    /// document.
    #[arg(short, long, value_name = "PATH")]
    file: PathBuf,
    /// Also delete rules, grants, memberships and trusted keys that are not in the file. Only resource kinds that
    /// appear in the file are pruned.
    #[arg(long)]
    prune: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Resource kinds to print, such as quota or grant. The default is all. Resources that cannot be created without a
    /// secret are printed as comments.
    kinds: Vec<String>,
    /// For an administrator, omit the resources that team owners created. For a team owner, print only the resources
    /// that the owners of your teams created.
    #[arg(long)]
    mine: bool,
}

pub(super) fn read(path: &Path) -> Result<String, CommandError> {
    input::text(&read_input(path, FILE_MAX_BYTES)?)
        .map_err(|error| CommandError::Usage(format!("{}: {error}", path.display())))
}

/// Reads the TOML and JSON files below `directory` into `files`, sorted by name. Skips hidden entries such as `.git`.
fn read_directory(directory: &Path, depth: usize, files: &mut Vec<NamedDocument>) -> Outcome {
    let failed = |reason: String| CommandError::Usage(format!("{}: {reason}", directory.display()));
    let entries = std::fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = entries.map_err(|error| failed(error.to_string()))?;
    paths.retain(|path| {
        !path
            .file_name()
            .unwrap_or_default()
            .as_encoded_bytes()
            .starts_with(b".")
    });
    paths.sort();
    for path in paths {
        let extension = path
            .extension()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        if path.is_dir() && depth == DEPTH_MAX {
            return Err(failed(format!(
                "directories are nested deeper than {DEPTH_MAX} levels"
            )));
        } else if path.is_dir() {
            read_directory(&path, depth + 1, files)?;
        } else if matches!(extension.as_str(), "toml" | "json") {
            files.push(NamedDocument {
                name: path.display().to_string(),
                text: read(&path)?,
            });
        } else if matches!(extension.as_str(), "yaml" | "yml") {
            // Fail instead of skipping the file, because `--prune` would otherwise delete the resources that it lists.
            return Err(CommandError::Usage(format!(
                "{}: YAML is not supported; convert the file to TOML or JSON",
                path.display()
            )));
        }
        if files
            .iter()
            .map(|file| (file.name.len() + file.text.len()) as u64)
            .sum::<u64>()
            > FILE_MAX_BYTES
        {
            return Err(failed(format!(
                "the files are larger than {FILE_MAX_BYTES} bytes together"
            )));
        }
    }
    Ok(())
}

impl Files {
    /// Reads the files and builds the request. The request has no deadline, because a new quota makes the node measure
    /// the existing content, which can take a long time.
    fn request(&self, dry_run: bool) -> Result<Request<ApplyRequest>, CommandError> {
        let mut wanted = ApplyRequest {
            dry_run,
            prune: self.prune,
            ..ApplyRequest::default()
        };
        if self.file.is_dir() {
            read_directory(&self.file, 0, &mut wanted.files)?;
            if wanted.files.is_empty() {
                return Err(CommandError::Usage(format!(
                    "{} has no .toml or .json file",
                    self.file.display()
                )));
            }
        } else {
            wanted.document = read(&self.file)?;
        }
        Ok(Request::new(wanted))
    }
}

pub(super) async fn apply(endpoints: &Endpoints, format: Format, files: Files) -> Outcome {
    let review = endpoints.review();
    let wanted = files.request(review.dry_run)?;
    super::levels::check(endpoints, wanted.get_ref()).await?;
    let change = Change {
        call: APPLY,
        review,
    };
    let (reply, plan) = change.make(endpoints, format, wanted).await?;
    let plan = plan.filter(|_| review.dry_run);
    if format == Format::Json {
        plan::print_json(json!(reply), plan);
        return Ok(());
    } else if let Some(plan) = plan {
        plan::print(&plan, true);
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
    reply
        .warnings
        .iter()
        .for_each(|warning| output::remark("warning", warning));
    match reply.change {
        Some(change) => report(format, tonic::Response::new(change), "applied"),
        None => println!("{}", CommandError::DryRun),
    }
    Ok(())
}

pub(super) async fn diff(endpoints: &Endpoints, format: Format, files: Files) -> Outcome {
    let review = Review {
        dry_run: true,
        ..Review::default()
    };
    let change = Change {
        call: APPLY,
        review: &review,
    };
    // As in diff(1), exit code 1 is reserved for a difference, so errors must use another code.
    let failed = |error: CommandError| {
        if error.exit_code() == 1 {
            CommandError::Usage(error.to_string())
        } else {
            error
        }
    };
    let wanted = files.request(true)?;
    super::levels::check(endpoints, wanted.get_ref()).await?;
    let kinds = pruned_kinds(wanted.get_ref());
    if !wanted.get_ref().prune && format == Format::Table {
        output::remark(
            "note",
            "only the resources in the files are compared; add --prune to also see resources that exist only in the cluster",
        );
    }
    let outcome = change.make(endpoints, format, wanted).await;
    let (reply, plan) = outcome.map_err(failed)?;
    let plan = plan.unwrap_or_default();
    let extra = extra(endpoints, kinds, &reply).await.map_err(failed)?;
    if format == Format::Json {
        let extra = extra
            .iter()
            .map(|one| json!({ "kind": one.kind, "name": one.name }));
        let extra = Value::from_iter(extra);
        println!("{:#}", json!({ "plan": plan, "extra": extra }));
    } else {
        plan::print_changes(&plan);
        for one in &extra {
            println!("extra {} {}", one.kind, output::printable(&one.name));
        }
    }
    let count = plan.changed + extra.len() as u64;
    if count > 0 {
        return Err(CommandError::Refused(format!(
            "resources that differ: {count}"
        )));
    }
    Ok(())
}

/// Returns the resource kinds that appear in the documents, or an empty set without `--prune`. Malformed documents are
/// skipped here, because the node reports them.
fn pruned_kinds(wanted: &ApplyRequest) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
    if !wanted.prune {
        return kinds;
    }
    let texts = wanted.files.iter().map(|file| &file.text);
    for text in texts.chain([&wanted.document]) {
        if let Ok(members) = input::members(text) {
            kinds.extend(members.iter().map(|(key, _)| key.to_lowercase()));
        } else if let Ok(table) = toml::de::DeTable::parse(text) {
            let keys = table.get_ref().keys();
            kinds.extend(keys.map(|key| key.get_ref().to_lowercase()));
        }
    }
    kinds
}

/// Returns the existing resources that are not in the documents but that `apply --prune` would not delete, such as
/// robots.
async fn extra(
    endpoints: &Endpoints,
    kinds: BTreeSet<String>,
    reply: &ApplyReply,
) -> Result<Vec<DescribedResource>, CommandError> {
    if kinds.is_empty() {
        return Ok(Vec::new());
    }
    let wanted = request(GetRequest {
        kinds: Vec::from_iter(kinds),
        mine: true,
    });
    let mut existing = connect(endpoints).await?.get(wanted).await?.into_inner();
    let planned = BTreeSet::from_iter(reply.resources.iter().map(|one| (&one.kind, &one.name)));
    existing
        .resources
        .retain(|one| !planned.contains(&(&one.kind, &one.name)));
    Ok(existing.resources)
}

pub(super) async fn get(endpoints: &Endpoints, format: Format, get: Get) -> Outcome {
    let (mut all, is_all) = (BTreeMap::<String, Vec<Value>>::new(), get.kinds.is_empty());
    let wanted = request(GetRequest {
        kinds: get.kinds,
        mine: get.mine,
    });
    let reply = connect(endpoints).await?.get(wanted).await?.into_inner();
    for one in reply.resources {
        let entry: Value = serde_json::from_str(&one.json).unwrap_or_default();
        if format == Format::Json {
            // The output must be valid input for `apply`, and JSON has no comments. So omit resources that cannot be
            // applied, unless the user asked for their kind.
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
