//! `clusterctl scan summary`.

use clap::{Args, ValueEnum};
use input::counted;
use proto::admin::{SummarizeFindingsRequest, TeamFindings, VulnerabilityGroup};
use serde_json::json;

use super::Outcome;
use crate::client::{self, Endpoints};
use crate::output::{self, Format};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Grouping {
    #[value(alias = "cve")]
    Vulnerability,
    Team,
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Only repositories whose name contains this text, or matches a pattern such as 'shop/*'.
    search: Option<String>,
    /// How to group the findings.
    #[arg(long, value_enum, default_value_t = Grouping::Vulnerability)]
    by: Grouping,
    /// Maximum number of rows to list. Only the 1,000 worst teams can be listed.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
}

pub(super) async fn run(endpoints: &Endpoints, format: Format, arguments: Arguments) -> Outcome {
    // The request has no deadline, because the node reads every scan result, which can take a long time.
    let wanted = SummarizeFindingsRequest {
        search: arguments.search.unwrap_or_default(),
        limit: arguments.limit + 1,
    };
    let mut summary = client::images(endpoints)
        .await?
        .summarize_findings(wanted)
        .await?
        .into_inner();
    if arguments.by == Grouping::Team {
        output::cut(&mut summary.teams, arguments.limit as usize, "team");
        let columns = [
            "TEAM", "IMAGES", "CRITICAL", "HIGH", "MEDIUM", "LOW", "UNKNOWN",
        ];
        output::list(format, &summary.teams, columns, team, |one| json!(one));
    } else {
        output::cut(
            &mut summary.vulnerabilities,
            arguments.limit as usize,
            "vulnerability",
        );
        let columns = ["ID", "SEVERITY", "FIX", "IMAGES", "PACKAGES", "TEAMS"];
        output::list(
            format,
            &summary.vulnerabilities,
            columns,
            vulnerability,
            |one| json!(one),
        );
    }
    for (count, what) in [
        (
            summary.failed,
            "the summary leaves out {} whose scan failed",
        ),
        (
            summary.unsupported,
            "the summary leaves out {} with no findings but an operating system that is out of support",
        ),
        (
            summary.truncated,
            "the summary leaves out the least severe findings of {}, because there were too many to store",
        ),
    ] {
        if count > 0 {
            output::remark("note", &what.replace("{}", &counted(count, "image")));
        }
    }
    output::remark("note", "only scanned images that you may see are counted");
    Ok(())
}

fn team(one: &TeamFindings) -> [String; 7] {
    let found = one.vulnerabilities.unwrap_or_default();
    let [images, critical, high, medium, low, unknown] = [
        one.images,
        found.critical,
        found.high,
        found.medium,
        found.low,
        found.unknown,
    ]
    .map(|count| count.to_string());
    [
        one.team.clone(),
        images,
        critical,
        high,
        medium,
        low,
        unknown,
    ]
}

fn vulnerability(one: &VulnerabilityGroup) -> [String; 6] {
    let more = match one.team_count.saturating_sub(one.teams.len() as u64) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    [
        one.id.clone(),
        one.severity.clone(),
        if one.has_fix { "yes" } else { "no" }.to_owned(),
        one.images.to_string(),
        one.packages.join(", "),
        one.teams.join(", ") + &more,
    ]
}
