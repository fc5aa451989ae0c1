//! Lists the teams by which storage and findings are reported.

use std::collections::BTreeSet;

use metadata::pattern::RepositoryPattern;
use metadata::policy::Quotas;
use metadata::view::MetadataView;
use metadata::{query, resource};
use oci::{RepositoryName, glob_matches};

use super::{Teams, owners};
use crate::Result;

/// Returns the teams that lie within the patterns of `scope`, sorted by pattern. A team is a pattern that has an owner
/// or a quota, the first component of a repository's name followed by `/*`, or a pattern of `scope` itself.
pub(crate) fn within(view: &dyn MetadataView, scope: &[String]) -> Result<Vec<RepositoryPattern>> {
    let mut found = BTreeSet::from_iter(scope.iter().cloned());
    found.extend(
        owners(view)?
            .iter()
            .map(|owner| owner.repositories.as_str().to_owned()),
    );
    found.extend(resource::select::<Quotas, _>(
        view,
        None,
        usize::MAX,
        |quota| Some(quota.name),
    )?);
    for pattern in scope {
        let start = pattern.split('*').next().unwrap_or_default();
        let mut after = start.to_owned();
        while !start.contains('/')
            && let Some(name) = query::repositories(view, Some(&after), 1)?.pop()
            && name.as_str().starts_with(start)
        {
            after = name.to_string();
            if let Some((top, _)) = name.as_str().split_once('/') {
                found.insert(format!("{top}/*"));
                // Skip the rest of this team: `~` sorts after every character of a repository name.
                after = format!("{top}/~");
            }
        }
    }
    let covered = found
        .iter()
        .filter(|team| scope.iter().any(|pattern| glob_matches(pattern, team)));
    let teams = covered.filter_map(|team| RepositoryPattern::parse(team));
    Ok(teams.filter(|team| !team.matches_all()).collect())
}

/// Returns the pattern of the narrowest team that has the repository, or its name if it belongs to no team.
pub(crate) fn of_repository(granted: &Teams, name: &RepositoryName) -> String {
    match (
        granted.narrowest(name.as_str()),
        name.as_str().split_once('/'),
    ) {
        (Some(team), _) => team.as_str().to_owned(),
        (None, Some((top, _))) => format!("{top}/*"),
        (None, None) => name.to_string(),
    }
}
