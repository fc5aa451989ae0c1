//! `clusterctl usage`.

use clap::{Args, ValueEnum};
use input::counted;
use proto::admin::{NodeUsage, RepositoryUsage, TeamUsage, UsagePart, UsageReport, UsageRequest};
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Grouping {
    #[value(alias = "repo")]
    Repository,
    Team,
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Only these repositories, such as 'shop/*'. The default is all repositories or, if you are a team owner, those of
    /// your teams.
    pattern: Option<String>,
    /// How to group the report. With `team`, it shows each team's size, quota and growth, and the JSON output includes
    /// daily sizes for the last 400 days.
    #[arg(long, value_enum, default_value_t = Grouping::Repository)]
    by: Grouping,
    /// Maximum number of repositories or teams to list.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    // The request has no deadline, because the node reads every manifest, which can take a long time.
    let wanted = UsageRequest {
        pattern: arguments.pattern.unwrap_or_default(),
        limit: arguments.limit,
        by_team: arguments.by == Grouping::Team,
        days: if format == Format::Json { 400 } else { 1 },
    };
    let report = client::content(endpoints).await?.usage(wanted).await?;
    let report = report.into_inner();
    output::count_listed(report.repositories.len() + report.teams.len());
    if format == Format::Json {
        println!("{:#}", json!(report));
    } else {
        if arguments.by == Grouping::Team {
            print_teams(&report);
        } else {
            print_parts(&report);
            print_repositories(&report);
            print_nodes(&report);
        }
        if let Some(forecast) = &report.forecast {
            println!("\nforecast: {}", forecast.summary);
        }
    }
    for node in &report.unreachable_nodes {
        let text = format!("node {node} did not report its uploads, cache and trash");
        output::remark("warning", &text);
    }
    Ok(())
}

/// Formats a size for a table. Zero is shown as a dash, so that the other figures stand out.
fn size(bytes: u64) -> String {
    if bytes == 0 {
        "-".to_owned()
    } else {
        output::size(bytes)
    }
}

fn print_teams(report: &UsageReport) {
    let row = |one: &TeamUsage| {
        [
            one.team.clone(),
            size(one.bytes),
            one.limit_bytes.map_or("-".to_owned(), output::size),
            output::growth(one.week_growth_bytes),
            output::growth(one.month_growth_bytes),
        ]
    };
    output::rows(
        ["TEAM", "SIZE", "QUOTA", "7 DAYS", "30 DAYS"],
        report.teams.iter().map(row),
    );
    if report.other_teams > 0 {
        output::remark(
            "note",
            &format!(
                "the list leaves out {}; raise --limit to see more",
                counted(report.other_teams, "smaller team")
            ),
        );
    }
}

fn print_parts(report: &UsageReport) {
    let mut parts = report.parts.clone();
    parts.push(UsagePart {
        name: "total".to_owned(),
        bytes: parts.iter().map(|part| part.bytes).sum(),
        stored_bytes: parts.iter().map(|part| part.stored_bytes).sum(),
        freed_by: String::new(),
    });
    let row = |one: &UsagePart| {
        [
            one.name.clone(),
            size(one.bytes),
            size(one.stored_bytes),
            one.freed_by.clone(),
        ]
    };
    output::rows(
        ["PART", "SIZE", "ALL COPIES", "FREED BY"],
        parts.iter().map(row),
    );
    println!(
        "\nDeleted images still use space until they can no longer be restored. `gc run --now` \
         frees that space at once."
    );
    if report.shared_bytes > 0 {
        let shared = size(report.shared_bytes);
        println!(
            "{shared} of the untagged, deleted and unfinished data above is shared with \
             repositories that this report does not cover."
        );
    }
}

fn print_repositories(report: &UsageReport) {
    let others = report
        .others
        .clone()
        .filter(|_| report.other_repositories > 0);
    let others = others.map(|sum| RepositoryUsage {
        name: format!("({})", counted(report.other_repositories, "other")),
        ..sum
    });
    let row = |one: &RepositoryUsage| {
        let name = if one.name.is_empty() {
            "(none)"
        } else {
            &one.name
        };
        [
            name.to_owned(),
            size(one.total_bytes),
            size(one.tagged_bytes),
            size(one.untagged_bytes),
            size(one.deleted_bytes),
            size(one.unfinished_bytes),
            size(one.cached_bytes),
            size(one.elsewhere_bytes),
        ]
    };
    if !report.repositories.is_empty() {
        println!();
        output::rows(
            [
                "REPOSITORY",
                "SIZE",
                "TAGGED",
                "UNTAGGED",
                "DELETED",
                "UNFINISHED",
                "CACHED",
                "COUNTED ELSEWHERE",
            ],
            report.repositories.iter().chain(&others).map(row),
        );
    }
}

fn print_nodes(report: &UsageReport) {
    let row = |one: &NodeUsage| {
        [
            one.node_id.to_string(),
            size(one.total_bytes),
            size(one.copy_bytes),
            size(one.upload_bytes),
            size(one.cache_bytes),
            size(one.trash_bytes),
            one.room_bytes.map_or("unknown".to_owned(), output::size),
        ]
    };
    if !report.nodes.is_empty() {
        println!();
        output::rows(
            [
                "NODE",
                "STORES",
                "COPIES",
                "UPLOADS",
                "CACHE",
                "TRASH",
                "ROOM LEFT",
            ],
            report.nodes.iter().map(row),
        );
    }
    if report.bucket_bytes > 0 {
        println!("\nThe bucket stores {}.", size(report.bucket_bytes));
    }
}
