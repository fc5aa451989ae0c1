//! The UI page that shows storage usage.

use admin::catalog::Accuracy;
use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use proto::admin::{AccountTraffic, ListRequestsRequest, RepositoryUsage, UsageReport};
use serde::Deserialize;

use super::page::page;
use super::plot::{self, Plot};
use super::show::ShowNumber as _;
use crate::call::Call;
use crate::error::Result;

const LISTED: usize = 50;
const PLOTTED_TEAMS: usize = 6;
const BUSIEST_ACCOUNTS: u32 = 10;
/// The width of a chart's SVG `viewBox`.
const WIDTH: u64 = 1000;

pub(super) fn routes() -> Router {
    Router::new().route("/ui/usage", get(usage))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    pattern: String,
    days: u32,
}

/// One piece of a stacked bar.
#[derive(Debug, PartialEq, Eq)]
struct Segment<'a> {
    part: &'a str,
    bytes: u64,
    x: u64,
    width: u64,
}

/// Lays out `parts` as the segments of a stacked bar, scaled so that `full_bytes` spans the whole width.
fn stack<'a>(parts: impl IntoIterator<Item = (&'a str, u64)>, full_bytes: u64) -> Vec<Segment<'a>> {
    let scale = |bytes: u64| plot::scale(bytes, full_bytes, WIDTH);
    let mut before = 0;
    let parts = parts.into_iter().filter(|(_, bytes)| *bytes > 0);
    Vec::from_iter(parts.map(|(part, bytes)| {
        let x = scale(before);
        before += bytes;
        Segment {
            part,
            bytes,
            x,
            width: (scale(before) - x).max(1),
        }
    }))
}

#[derive(Template)]
#[template(path = "usage.html")]
struct UsagePage<'a> {
    report: UsageReport,
    dated: Option<u64>,
    growth: UsageReport,
    /// The busiest accounts, or `None` if the user may not see them.
    accounts: Option<Vec<AccountTraffic>>,
    days: u32,
    pattern: &'a str,
}

impl UsagePage<'_> {
    fn plots(&self) -> Vec<Plot> {
        let teams = self.growth.teams.iter().take(PLOTTED_TEAMS);
        let teams = teams
            .map(|one| (one.team.clone(), one.history.clone()))
            .collect();
        let free = self.growth.forecast.iter().map(|forecast| {
            let series = vec![("Room left".to_owned(), forecast.free_bytes.clone())];
            Plot::of_sizes("Room left on all nodes", series, None)
        });
        [Plot::of_sizes("Largest teams", teams, None)]
            .into_iter()
            .chain(free)
            .collect()
    }

    fn stored_bytes(&self) -> u64 {
        self.report.parts.iter().map(|part| part.stored_bytes).sum()
    }

    fn whole(&self) -> Vec<Segment<'_>> {
        let parts = self.report.parts.iter();
        let parts = parts.map(|part| (part.name.as_str(), part.stored_bytes));
        stack(parts, self.stored_bytes())
    }

    fn bar(&self, one: &RepositoryUsage) -> Vec<Segment<'static>> {
        let largest = self.report.repositories.first();
        let parts = [
            ("tagged", one.tagged_bytes),
            ("untagged", one.untagged_bytes),
            ("deleted", one.deleted_bytes),
            ("unfinished", one.unfinished_bytes),
            ("cached", one.cached_bytes),
        ];
        stack(parts, largest.map_or(0, |largest| largest.total_bytes))
    }
}

async fn usage(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let (catalog, pattern) = (&call.services.catalog, wanted.pattern.trim());
    let busiest = ListRequestsRequest {
        by_account: true,
        limit: BUSIEST_ACCOUNTS,
        ..ListRequestsRequest::default()
    };
    // Two of these calls query every node. Run them concurrently, so that an unreachable node costs only one timeout.
    let (report, growth, requests) = futures::join!(
        catalog.dated_usage(&call.who, pattern, LISTED, Accuracy::Recent),
        catalog.usage_by_team(&call.who, pattern, (LISTED, wanted.days), Accuracy::Recent),
        call.services.cluster.requests(&call.who, &busiest),
    );
    let (report, dated) = report?;
    let content = UsagePage {
        report,
        dated,
        growth: growth?,
        accounts: requests.ok().map(|list| list.accounts),
        days: wanted.days,
        pattern,
    };
    page("Usage", "usage", &content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_adjoin_and_a_tiny_one_stays_visible() {
        let parts = [("a", 3 << 60), ("none", 0), ("b", 1), ("c", (1 << 60) - 1)];
        let placed = stack(parts, 4 << 60)
            .into_iter()
            .map(|one| (one.part, one.x, one.width));
        assert_eq!(
            Vec::from_iter(placed),
            [("a", 0, 750), ("b", 750, 1), ("c", 750, 250)]
        );
    }
}
