//! Measures the storage of teams, and reports how it has grown.

use std::cmp::Reverse;
use std::collections::HashSet;

use metadata::figures::{self, Day, Edits, Series};
use metadata::pattern::RepositoryPattern;
use metadata::query::usage::{BlobLookups, Contents, Part};
use metadata::query::{self, BlobRecord};
use metadata::view::MetadataView;
use proto::admin::TeamUsage;

use super::levels;
use crate::governance::quotas;
use crate::{Result, teams};

/// Figures are stored for this many teams, the largest ones.
const RECORDED_MAX: usize = 2000;
/// The maximum number of teams that a report measures on demand, because they have no recent stored size.
const UNRECORDED_MAX: usize = 50;
const WEEK_DAYS: u64 = 7;
const MONTH_DAYS: u64 = 30;

/// Returns the size of each team's distinct blobs, excluding those that only deleted images need. For a team with a
/// quota, it returns the quota's usage, so that the plot agrees with the quota.
fn measure(view: &dyn MetadataView, teams: &[RepositoryPattern]) -> Result<Vec<u64>> {
    let (mut sizes, mut lookups) = (vec![0; teams.len()], BlobLookups::default());
    for (at, team) in teams.iter().enumerate() {
        if let Some(quota) = quotas::of_pattern(view, team.as_str())? {
            sizes[at] = quota.used_bytes;
            continue;
        }
        let mut seen = HashSet::new();
        for name in
            query::matching_repositories(view, std::slice::from_ref(team), None, usize::MAX)?
        {
            if let Some(contents) = Contents::read(view, &name)? {
                contents.each_link(view, |digest, part| {
                    if matches!(part, Part::Tagged | Part::Untagged)
                        && seen.insert(Contents::key(digest))
                    {
                        lookups.add(digest, at);
                    }
                })?;
            }
            if lookups.is_full() {
                lookups.read(view, |at, blob: &BlobRecord| sizes[at] += blob.size_bytes)?;
            }
        }
    }
    lookups.read(view, |at, blob| sizes[at] += blob.size_bytes)?;
    Ok(sizes)
}

/// Sets today's figure of every team.
pub(super) fn measure_all(view: &dyn MetadataView, today: Day, edits: &mut Edits) -> Result<()> {
    let teams = teams::within(view, &["*".to_owned()])?;
    let mut sizes = Vec::from_iter(measure(view, &teams)?.into_iter().zip(&teams));
    sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
    for (bytes, team) in sizes.into_iter().take(RECORDED_MAX) {
        edits.set(Series::Stored(team.as_str()), today, bytes);
    }
    Ok(())
}

/// A request for the growth of teams.
pub(crate) struct Report {
    pub(crate) first: Day,
    pub(crate) today: Day,
    /// If true, each team is measured now. Otherwise its last figure is used, which may be an hour old.
    pub(crate) is_exact: bool,
    pub(crate) limit: usize,
}

impl Report {
    /// Returns the largest of `teams`, and the number of the others.
    pub(crate) fn read(
        &self,
        view: &dyn MetadataView,
        teams: Vec<RepositoryPattern>,
    ) -> Result<(Vec<TeamUsage>, u64)> {
        let (count, mut sizes, mut unmeasured) = (teams.len(), Vec::new(), Vec::new());
        for team in teams {
            if self.is_exact {
                unmeasured.push(team);
                continue;
            }
            let recent = figures::read(
                view,
                Series::Stored(team.as_str()),
                self.today.saturating_sub(1)..=self.today,
            )?;
            match recent.last_key_value() {
                Some((_, bytes)) => sizes.push((*bytes, team)),
                None if unmeasured.len() < UNRECORDED_MAX => unmeasured.push(team),
                None => {}
            }
        }
        sizes.extend(measure(view, &unmeasured)?.into_iter().zip(unmeasured));
        sizes.sort_by(|a, b| (b.0, a.1.as_str()).cmp(&(a.0, b.1.as_str())));
        sizes.truncate(self.limit);
        let rows = sizes
            .iter()
            .map(|(bytes, team)| self.row(view, team.as_str(), *bytes));
        Ok((rows.collect::<Result<_>>()?, (count - sizes.len()) as u64))
    }

    fn row(&self, view: &dyn MetadataView, team: &str, bytes: u64) -> Result<TeamUsage> {
        let quota = quotas::of_pattern(view, team)?;
        let bytes = quota.as_ref().map_or(bytes, |quota| quota.used_bytes);
        // The extra week supplies a value if the cluster was down on the first day that is needed.
        let start = self
            .first
            .min(self.today.saturating_sub(MONTH_DAYS))
            .saturating_sub(WEEK_DAYS);
        let mut measured = figures::read(view, Series::Stored(team), start..=self.today)?;
        measured.insert(self.today, bytes);
        let growth = |days: u64| {
            let (_, before) = measured
                .range(..=self.today.checked_sub(days)?)
                .next_back()?;
            bytes.checked_signed_diff(*before)
        };
        Ok(TeamUsage {
            team: team.to_owned(),
            bytes,
            limit_bytes: quota.map(|quota| quota.limit_bytes),
            week_growth_bytes: growth(WEEK_DAYS),
            month_growth_bytes: growth(MONTH_DAYS),
            history: levels(&measured, self.first, self.today),
        })
    }
}
