//! Reports the daily figures of repositories, teams and disks.

use access::Role;
use metadata::feature_level::{self, FIGURES_LEVEL};
use metadata::figures::{self, Series, day_of};
use metadata::query;
use oci::RepositoryName;
use proto::admin::{Activity, DiskForecast, TeamUsage, UsageReport};

use super::{Accuracy, Catalog, unknown};
use crate::history::progress::{Progress, Unprocessed};
use crate::history::{figure, first_day, forecast, growth};
use crate::{Principal, Result, teams};

impl Catalog {
    /// Returns a repository's pulls and pushes on each of the last `days` days.
    #[crate::boxed]
    pub async fn activity(&self, principal: &Principal, name: &str, days: u32) -> Result<Activity> {
        let (name, today) = (RepositoryName::parse(name)?, day_of(self.admin.now_ms()));
        principal.require(&name, Role::Pull)?;
        let days = first_day(today, days)?..=today;
        self.read(principal, move |view| {
            if !query::repository_exists(view, &name)? {
                return Err(unknown(&name));
            } else if !feature_level::is_active(view, FIGURES_LEVEL)? {
                let note = "the cluster keeps daily figures once its upgrade is complete; see `clusterctl upgrade status`";
                return Ok(Activity { notes: vec![note.to_owned()], ..Activity::default() });
            }
            let pulls = figures::read(view, Series::Pulls(&name), days.clone())?;
            let mut pushes = figures::read(view, Series::Pushes(&name), days.clone())?;
            for (pushed, day) in Unprocessed::read(view, &Progress::read(view)?)?.pushes {
                *pushes.entry(day).or_default() += u64::from(pushed == name);
            }
            let [pulls, pushes] = [pulls, pushes].map(|counts| {
                Vec::from_iter(days.clone().map(|day| figure(day, counts.get(&day).copied().unwrap_or(0))))
            });
            Ok(Activity { pulls, pushes, notes: Vec::new() })
        })
        .await
    }

    /// Returns the growth of the largest teams within `pattern`. An empty pattern selects all repositories that the
    /// principal administers or owns.
    #[crate::boxed]
    pub async fn usage_by_team(
        &self,
        principal: &Principal,
        pattern: &str,
        (limit, days): (usize, u32),
        accuracy: Accuracy,
    ) -> Result<UsageReport> {
        let (scope, today) = (
            principal.authority()?.scope(pattern)?,
            day_of(self.admin.now_ms()),
        );
        let (first, limit) = (first_day(today, days)?, super::usage::listed(limit));
        let is_whole = super::usage::is_everything(&super::usage::parse(&scope)?);
        let name = RepositoryName::parse(pattern).ok();
        self.read(principal, move |view| {
            if let Some(name) = name
                && !query::repository_exists(view, &name)?
            {
                return Err(super::usage::no_match(name.as_str()));
            }
            let report = growth::Report {
                first,
                today,
                is_exact: accuracy.is_exact(view)?,
                limit,
            };
            let (teams, other_teams) = report.read(view, teams::within(view, &scope)?)?;
            let forecast = is_whole
                .then(|| forecast::read(view, first, today))
                .transpose()?;
            Ok(UsageReport {
                teams,
                other_teams,
                forecast: forecast.flatten(),
                ..UsageReport::default()
            })
        })
        .await
    }

    /// Returns the growth of the team with exactly this pattern.
    #[crate::boxed]
    pub async fn team_usage(
        &self,
        principal: &Principal,
        pattern: &str,
        days: u32,
    ) -> Result<TeamUsage> {
        principal.authority()?.require(pattern)?;
        let (team, today) = (pattern.parse()?, day_of(self.admin.now_ms()));
        let first = first_day(today, days)?;
        self.read(principal, move |view| {
            let report = growth::Report {
                first,
                today,
                is_exact: Accuracy::Recent.is_exact(view)?,
                limit: 1,
            };
            Ok(report.read(view, vec![team])?.0.pop().unwrap_or_default())
        })
        .await
    }

    /// Returns when the disks will be full, or `None` if the blobs are in a bucket. This works without a quorum.
    pub fn forecast(&self, principal: &Principal) -> Result<Option<DiskForecast>> {
        principal.require_map()?;
        let today = day_of(self.admin.now_ms());
        self.admin.look(|view| forecast::read(view, today, today))
    }
}
