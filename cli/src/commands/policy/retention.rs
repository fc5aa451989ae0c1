//! `clusterctl retention`.

use clap::Subcommand;
use proto::admin::{ResumeRetentionRequest, RetainReply, RetainRequest, TagDecision};
use proto::calls;
use serde_json::json;

use super::{Outcome, connect, list, remove, save};
use crate::client::Endpoints;
use crate::output::{self, Format};
use crate::plan;
use crate::reference::with_tag_pattern;

const COLUMNS: [&str; 8] = [
    "repositories",
    "tags",
    "keep_last",
    "pushed_within",
    "pulled_within",
    "keep_tags",
    "untagged",
    "by_owner",
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add or change a rule. Matching tags are deleted, except those kept by the options below or by another rule. An
    /// existing rule keeps the options that you omit.
    Add {
        /// Repository pattern, such as 'ci/*'.
        repositories: String,
        /// The tags that the rule applies to, such as 'pr-*'.
        #[arg(default_value = "*")]
        tags: String,
        /// Keep this many of the newest tags in each repository.
        #[arg(long, value_name = "COUNT")]
        keep_last: Option<u64>,
        /// Keep tags pushed within this time, such as 30d.
        #[arg(long, value_name = "DURATION")]
        pushed_within: Option<String>,
        /// Keep tags pulled or pushed within this time. By default, a rule keeps the images that clients have pulled in
        /// the last seven days; 0 turns that off.
        #[arg(long, value_name = "DURATION")]
        pulled_within: Option<String>,
        /// Keep tags that match this pattern.
        #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
        keep_tags: Vec<String>,
        /// Add a rule for untagged images instead: delete images that have had no tag and no pull for this long, such
        /// as 7d.
        #[arg(long, value_name = "DURATION", conflicts_with_all = ["tags", "keep_last", "pushed_within", "keep_tags"])]
        untagged: Option<String>,
    },
    /// List the rules.
    List,
    /// Remove a rule.
    Remove {
        /// Repository pattern of the rule.
        repositories: String,
        /// Tag pattern of the rule.
        #[arg(default_value = "*")]
        tags: String,
        /// Remove the rule for untagged images.
        #[arg(long, conflicts_with = "tags")]
        untagged: bool,
    },
    /// Apply the rules now, and show why each tag is kept or deleted. The leader also applies them periodically.
    Run {
        /// Only these repositories. The default is all repositories or, if you are a team owner, those of your teams.
        repositories: Option<String>,
    },
    /// Let the leader apply the rules again, after `argosy init --restore` paused them.
    Resume,
}

pub(super) async fn run(endpoints: &Endpoints, format: Format, command: Command) -> Outcome {
    match command {
        Command::Add {
            repositories,
            tags,
            keep_last,
            pushed_within,
            pulled_within,
            keep_tags,
            untagged,
        } => {
            let (tagged, tags) = with_tag_pattern(repositories.clone(), tags, "*");
            let entry = json!({
                "repositories": tagged, "tags": tags, "keep_last": keep_last,
                "pushed_within": pushed_within, "pulled_within": pulled_within, "keep_tags": keep_tags,
            });
            let entry = untagged.map_or(
                entry,
                |period| json!({ "repositories": repositories, "untagged": period, "pulled_within": pulled_within }),
            );
            save(endpoints, format, "retention", entry).await
        }
        Command::Resume => {
            connect(endpoints)
                .await?
                .resume_retention(ResumeRetentionRequest {})
                .await?;
            match format {
                Format::Json => println!("{:#}", json!({ "is_paused": false })),
                Format::Table => println!(
                    "retention is resumed: the leader applies the retention rules periodically"
                ),
            }
            Ok(())
        }
        Command::List => list(endpoints, format, "retention", COLUMNS).await,
        Command::Remove {
            repositories,
            tags,
            untagged,
        } => {
            let tags = if untagged {
                "(untagged)".to_owned()
            } else {
                tags
            };
            let (repositories, tags) = with_tag_pattern(repositories, tags, "*");
            let name = format!("{repositories} {tags}");
            remove(endpoints, format, "retention", name).await
        }
        Command::Run { repositories } => run_now(endpoints, format, repositories).await,
    }
}

async fn run_now(endpoints: &Endpoints, format: Format, repositories: Option<String>) -> Outcome {
    let dry_run = endpoints.review().dry_run;
    let default = if endpoints.server().is_some() {
        ""
    } else {
        "*"
    };
    let wanted = tonic::Request::new(RetainRequest {
        repositories: repositories.unwrap_or_else(|| default.to_owned()),
        dry_run,
    });
    let (done, plan) =
        plan::submit_or_try(endpoints, format, calls::policies::RETAIN, wanted).await?;
    if format == Format::Json {
        plan::print_json(json!(done), plan);
    } else {
        show(&done, dry_run);
        plan::print_rest(plan.as_ref());
        if dry_run {
            println!("{}", crate::client::CommandError::DryRun);
        }
    }
    Ok(())
}

fn show(done: &RetainReply, dry_run: bool) {
    let row = |one: &TagDecision| {
        [
            format!(
                "{}{}{}",
                one.repository,
                if one.tag.contains(':') { '@' } else { ':' },
                one.tag
            ),
            if one.is_deleted { "delete" } else { "keep" }.to_owned(),
            one.reason.clone(),
        ]
    };
    let all = done.untagged.iter().chain(&done.tags).cloned();
    let (uncovered, listed): (Vec<_>, Vec<_>) = all.partition(|one| one.reason == proto::UNCOVERED);
    output::list(
        Format::Table,
        &listed,
        ["TAG", "OUTCOME", "REASON"],
        row,
        |one| json!(one),
    );
    let (verb, freed) = (
        if dry_run { "to delete" } else { "deleted" },
        output::size(done.freed_bytes),
    );
    if done.deleted_untagged > 0 {
        println!("untagged images {verb}: {}", done.deleted_untagged);
    }
    println!(
        "tags {verb}: {}, kept: {}; the deletion frees {freed} once the deleted images can no \
         longer be restored",
        done.deleted_tags, done.kept_tags
    );
    if !uncovered.is_empty() {
        let tags = input::counted(uncovered.len(), "kept tag");
        println!("not listed: {tags} that no rule covers");
    }
    if done.shared_bytes > 0 {
        println!(
            "{} of layer data is not freed, because the deleted images share those layers with other images. \
             `clusterctl usage` shows the space held by untagged images, such as old build caches",
            output::size(done.shared_bytes)
        );
    }
}
