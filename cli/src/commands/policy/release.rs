//! `clusterctl release`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use proto::admin::{
    ApplyRequest, ListReleasesRequest, NamedRelease, RewindRequest, RollBackRequest,
};
use proto::calls;
use proto::resource::ReleasedTag;
use serde_json::json;

use super::{Outcome, connect, documents};
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::plan;

/// The maximum number of releases that a node returns.
const LISTED_MAX: usize = 100;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Move the tags of a release file in one step. Promoting between repositories copies no blob.
    Apply {
        /// A TOML file, or - for standard input. It has a `name`, and [[tag]] entries with `source`, `target` and
        /// optionally `expect`.
        file: PathBuf,
    },
    /// Move every tag of a release back to its previous image, in one step.
    Rollback {
        /// Release name.
        name: String,
        /// The repository pattern of the release's team, if several teams have a release of this name. Use '*' for a
        /// release that belongs to no team.
        #[arg(long, value_name = "PATTERN")]
        team: Option<String>,
    },
    /// Move all matching tags back to the images that they had at a given time. Exits with 1 if a tag cannot be moved
    /// back.
    ///
    /// Images that were deleted since are restored, and tags that were created since are deleted. The tags move in one
    /// step, which `release rollback` can undo.
    Rewind(Rewind),
    /// List the newest releases.
    List,
}

#[derive(Debug, Args)]
pub(crate) struct Rewind {
    /// Repository pattern, such as 'prod/*'.
    repositories: String,
    /// The time to rewind to, such as '2026-12-27 14:05' (UTC), 2026-12-27T15:05:00+01:00 or '2h ago'.
    #[arg(long, value_name = "TIME")]
    to: String,
}

pub(super) async fn run(endpoints: &Endpoints, format: Format, command: Command) -> Outcome {
    let dry_run = endpoints.review().dry_run;
    let ((done, plan), verb): ((NamedRelease, _), _) = match command {
        Command::Apply { file } => {
            let wanted = ApplyRequest {
                document: documents::read(&file)?,
                dry_run,
                ..ApplyRequest::default()
            };
            let call = calls::policies::APPLY_RELEASE;
            let send = async || {
                plan::submit_or_try(endpoints, format, call, request(wanted.clone())).await
            };
            let done = plan::await_scans(send).await?;
            (done, if dry_run { "would release" } else { "released" })
        }
        Command::Rewind(wanted) => return rewind(endpoints, format, wanted).await,
        Command::Rollback { name, team } => {
            let wanted = request(RollBackRequest {
                name,
                team: team.unwrap_or_default(),
            });
            let call = calls::policies::ROLL_BACK_RELEASE;
            let done = plan::submit(endpoints, format, call, wanted).await?;
            ((done.into_inner(), None), "rolled back")
        }
        Command::List => {
            let releases = connect(endpoints)
                .await?
                .list_releases(request(ListReleasesRequest {}))
                .await?
                .into_inner()
                .releases;
            if releases.len() == LISTED_MAX {
                let note = format!("the list shows only the newest {LISTED_MAX} releases");
                output::remark("note", &note);
            }
            output::list(
                format,
                &releases,
                ["NAME", "WHEN", "BY", "TAGS", "STATE", "TEAM"],
                row,
                |one| json!(one),
            );
            return Ok(());
        }
    };
    if format == Format::Json {
        plan::print_json(json!(done), plan);
        return Ok(());
    }
    let release = done.release.unwrap_or_default();
    print_moves(&release.tags, release.is_rolled_back);
    plan::print_rest(plan.as_ref());
    println!("{verb} {}", done.name);
    if release
        .rewind
        .is_some_and(|rewind| rewind.restored_manifests > 0)
    {
        println!(
            "the images that the rewind restored are kept; `manifest list` shows those without a \
             tag"
        );
    }
    Ok(())
}

async fn rewind(endpoints: &Endpoints, format: Format, wanted: Rewind) -> Outcome {
    let (Rewind { repositories, to }, dry_run) = (wanted, endpoints.review().dry_run);
    // The request has no deadline, because the node reads every tag of the matching repositories, which can take a long
    // time.
    let wanted = tonic::Request::new(RewindRequest {
        repositories,
        to,
        dry_run,
    });
    let (done, plan) =
        plan::submit_or_try(endpoints, format, calls::policies::REWIND, wanted).await?;
    let rewind = done.rewind.clone().unwrap_or_default();
    let time = output::moment(rewind.to_unix_ms);
    if format == Format::Json {
        plan::print_json(json!(done), plan);
    } else if rewind.moved_tags + rewind.restored_manifests == 0 {
        println!(
            "nothing {} since {time} UTC",
            if done.skipped_count > 0 {
                "can be rewound"
            } else {
                "to rewind"
            }
        );
    } else {
        if !done.tags.is_empty() {
            print_moves(&done.tags, false);
        }
        for image in &done.restored {
            println!(
                "{} {image}",
                if dry_run { "would restore" } else { "restored" }
            );
        }
        plan::print_rest(plan.as_ref());
        let verb = if dry_run { "would rewind" } else { "rewound" };
        println!(
            "{verb} {} to {time} UTC; tags: {}, restored manifests: {}",
            rewind.repositories, rewind.moved_tags, rewind.restored_manifests
        );
        if !dry_run && rewind.moved_tags > 0 {
            println!("`release rollback {}` moves the tags back", done.name);
        }
    }
    for warning in &done.warnings {
        output::remark("warning", warning);
    }
    for one in &done.skipped {
        eprintln!("clusterctl: skipped {}: {}", one.name, one.reason);
    }
    if done.skipped_count > 0 {
        return Err(CommandError::Refused(format!(
            "the rewind is incomplete: {} skipped",
            done.skipped_count
        )));
    }
    Ok(())
}

fn print_moves(tags: &[ReleasedTag], is_rolled_back: bool) {
    let row = |one: &ReleasedTag| {
        let (was, is) = if is_rolled_back {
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
    output::list(Format::Table, tags, ["TAG", "FROM", "TO"], row, |one| {
        json!(one)
    });
}

fn row(one: &NamedRelease) -> [String; 6] {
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
        release
            .rewind
            .map_or(release.tags.len() as u64, |rewind| rewind.moved_tags)
            .to_string(),
        state.to_owned(),
        release.team,
    ]
}
