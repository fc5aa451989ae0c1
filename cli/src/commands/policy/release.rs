//! `clusterctl release`.

use std::path::PathBuf;

use clap::Subcommand;
use proto::admin::{ApplyRequest, ListReleasesRequest, NamedRelease, RollBackRequest};
use proto::resource::ReleasedTag;
use serde_json::json;

use super::{Client, Outcome, documents};
use crate::client::request;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Move the tags of a release file in one step. Promoting between repositories copies no blob.
    Apply {
        /// TOML with a name and [[tag]] entries of source, target and optionally expect; - for standard input.
        file: PathBuf,
        /// Check everything, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Point every tag of a release to what it was before, in one step.
    Rollback {
        /// Release name.
        name: String,
    },
    /// List the newest releases.
    List,
}

pub(super) async fn run(client: &mut Client, format: Format, command: Command) -> Outcome {
    let (done, verb) = match command {
        Command::Apply { file, dry_run } => {
            let wanted = ApplyRequest {
                document: documents::read(&file)?,
                dry_run,
                prune: false,
            };
            (
                client.apply_release(request(wanted)).await?,
                if dry_run { "would release" } else { "released" },
            )
        }
        Command::Rollback { name } => (
            client
                .roll_back_release(request(RollBackRequest { name }))
                .await?,
            "rolled back",
        ),
        Command::List => {
            let releases = client
                .list_releases(request(ListReleasesRequest {}))
                .await?
                .into_inner()
                .releases;
            output::list(
                format,
                &releases,
                ["NAME", "WHEN", "BY", "TAGS", "STATE"],
                row,
                |one| json!(one),
            );
            return Ok(());
        }
    };
    let done = done.into_inner();
    if format == Format::Json {
        println!("{:#}", json!(done));
        return Ok(());
    }
    let release = done.release.unwrap_or_default();
    let row = |one: &ReleasedTag| {
        let (was, is) = if release.is_rolled_back {
            (&one.after, &one.before)
        } else {
            (&one.before, &one.after)
        };
        let short = |digest: &str| {
            if digest.is_empty() {
                "-".to_owned()
            } else {
                format!("{digest:.19}")
            }
        };
        [
            format!("{}:{}", one.repository, one.tag),
            short(was),
            short(is),
        ]
    };
    output::list(format, &release.tags, ["TAG", "FROM", "TO"], row, |one| {
        json!(one)
    });
    println!("{verb} {}", done.name);
    Ok(())
}

fn row(one: &NamedRelease) -> [String; 5] {
    let release = one.release.clone().unwrap_or_default();
    let state = if release.is_rolled_back {
        "rolled back"
    } else {
        "applied"
    };
    [
        one.name.clone(),
        output::moment(release.unix_ms),
        release.principal,
        release.tags.len().to_string(),
        state.to_owned(),
    ]
}
