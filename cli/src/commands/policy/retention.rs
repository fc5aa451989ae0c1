//! `clusterctl retention`.

use clap::Subcommand;
use proto::admin::{ResumeRetentionRequest, RetainReply, RetainRequest, TagDecision};
use serde_json::json;

use super::{Outcome, connect, list, remove, save};
use crate::client::Endpoints;
use crate::output::{self, Format};
use crate::plan;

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
    /// Add or replace a rule. A tag that it covers is deleted unless some rule keeps it.
    Add {
        /// Repository pattern, such as 'ci/*'.
        repositories: String,
        /// The tags that it covers, such as 'pr-*'.
        #[arg(default_value = "*")]
        tags: String,
        /// Keep this many of the newest, in each repository.
        #[arg(long, value_name = "COUNT")]
        keep_last: Option<u64>,
        /// Keep those pushed within this time, such as 30d.
        #[arg(long, value_name = "DURATION")]
        pushed_within: Option<String>,
        /// Keep those pulled or pushed within this time.
        #[arg(long, value_name = "DURATION")]
        pulled_within: Option<String>,
        /// Keep those that match.
        #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
        keep_tags: Vec<String>,
        /// Add a rule about images instead: delete those without a tag or a pull for this long, such as 7d.
        #[arg(long, value_name = "DURATION", conflicts_with_all = ["tags", "keep_last", "pushed_within", "pulled_within", "keep_tags"])]
        untagged: Option<String>,
    },
    /// List the rules.
    List,
    /// Remove a rule.
    Remove {
        /// Repository pattern of the rule.
        repositories: String,
        /// Its tag pattern.
        #[arg(default_value = "*")]
        tags: String,
        /// The rule about untagged images.
        #[arg(long, conflicts_with = "tags")]
        untagged: bool,
    },
    /// Apply the rules now, and give the reason for each tag. The leader also does so by itself.
    Run {
        /// Only these repositories. The default is all, or for an owner those of their teams.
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
            let entry = json!({
                "repositories": repositories, "tags": tags, "keep_last": keep_last,
                "pushed_within": pushed_within, "pulled_within": pulled_within, "keep_tags": keep_tags,
            });
            let entry = untagged.map_or(
                entry,
                |period| json!({ "repositories": repositories, "untagged": period }),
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
                Format::Table => println!("the leader applies the retention rules"),
            }
            Ok(())
        }
        Command::List => list(endpoints, format, "retention", COLUMNS).await,
        Command::Remove {
            repositories,
            tags,
            untagged,
        } => {
            let name = format!(
                "{repositories} {}",
                if untagged { "(untagged)" } else { &tags }
            );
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
        plan::submit_or_try::<RetainReply>(endpoints, format, "Policies/Retain", wanted).await?;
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
        "tags {verb}: {}, kept: {}; that frees {freed} once they can no longer be restored",
        done.deleted_tags, done.kept_tags
    );
    if !uncovered.is_empty() {
        let tags = input::counted(uncovered.len(), "kept tag");
        println!("not listed: {tags} that no rule covers");
    }
    if done.shared_bytes > 0 {
        println!(
            "{} of their layers stay, because other images use them; for untagged ones, such as old build caches, see `clusterctl usage`",
            output::size(done.shared_bytes)
        );
    }
}
