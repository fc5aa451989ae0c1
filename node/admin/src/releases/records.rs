//! The stored records of releases. Release names and release history are separate for each team.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use access::Role;
use metadata::policy::{Releases, patterns};
use metadata::resource::{self, Stored};
use metadata::view::MetadataView;
use oci::RepositoryName;
use proto::admin::NamedRelease;
use proto::resource::Release;
use runtime::RequestScope;

use crate::teams::{self, Authority};
use crate::{AdminError, Governance, Principal, Result};

/// The maximum number of release records kept for each team. Older records are deleted, and those releases can no
/// longer be rolled back.
const RELEASES_MAX: usize = 1000;
/// The maximum number of release records for a team and all its sub-teams together. This limit is needed because owners
/// can create any number of sub-teams.
const NESTED_RELEASES_MAX: usize = 10_000;

pub(super) fn key(name: &str, release: &Release) -> String {
    format!("{name} {}", release.team).trim_end().to_owned()
}

/// Returns the repositories that a release changes, or the repository pattern if it is a rewind.
fn targets(release: &Release) -> Vec<&str> {
    match &release.rewind {
        Some(rewind) => vec![&rewind.repositories],
        None => release
            .tags
            .iter()
            .map(|one| one.repository.as_str())
            .collect(),
    }
}

/// Returns `release` with its principal, time and team filled in.
pub(super) fn complete(
    view: &dyn MetadataView,
    principal: &Principal,
    now_ms: u64,
    release: Release,
) -> Result<Release> {
    let (owners, targets) = (teams::owners(view)?, targets(&release));
    let team = teams::narrowest(owners.iter().map(|owner| &owner.repositories), &targets);
    Ok(Release {
        principal: metadata::entry::attributed(principal.name(), RequestScope::current_operator()),
        unix_ms: now_ms,
        team: team
            .map(|team| team.as_str().to_owned())
            .unwrap_or_default(),
        ..release
    })
}

fn named(view: &dyn MetadataView, name: &str) -> Result<Vec<Stored<Release>>> {
    let mut all = resource::list::<Releases>(view, &format!("{name} "), None, usize::MAX)?;
    all.extend(resource::get::<Releases>(view, name)?);
    Ok(all)
}

/// Fails if a release of this name exists in the same team or for one of the same repositories. Repositories are
/// compared too, because a repository can move to another team.
pub(super) fn check_free(view: &dyn MetadataView, name: &str, release: &Release) -> Result<()> {
    let own = targets(release);
    if named(view, name)?.iter().any(|other| {
        other.body.team == release.team
            || targets(&other.body)
                .iter()
                .any(|target| own.contains(target))
    }) {
        return Err(AdminError::Exists(format!("the release {name}")));
    }
    Ok(())
}

/// Finds the release with this name among those that the principal may see. Fails if the name is ambiguous. An empty
/// `team` matches any team.
pub(super) fn find(
    view: &dyn MetadataView,
    principal: &Principal,
    name: &str,
    team: &str,
) -> Result<Stored<Release>> {
    let has = |release: &Release, role| match &release.rewind {
        Some(rewind) => principal
            .authority()
            .is_ok_and(|authority| authority.owns(&rewind.repositories)),
        None => targets(release).into_iter().all(|target| {
            RepositoryName::parse(target)
                .is_ok_and(|target| principal.require(&target, role).is_ok())
        }),
    };
    let mut found = named(view, name)?;
    found.retain(|one| {
        has(&one.body, Role::Pull) && (team.is_empty() || team == patterns(&one.name).1)
    });
    if found.iter().any(|one| has(&one.body, Role::Push)) {
        found.retain(|one| has(&one.body, Role::Push));
    }
    if found.len() > 1 {
        let teams = Vec::from_iter(found.iter().map(|one| patterns(&one.name).1)).join(", ");
        return Err(AdminError::Precondition(format!(
            "several teams have a release {name}; specify one of these teams: {teams}"
        )));
    }
    found
        .pop()
        .ok_or_else(|| principal.not_found(format!("the release {name}")))
}

/// Returns the resource key and the team of each matching release, newest first.
fn newest_first(
    view: &dyn MetadataView,
    is_wanted: impl Fn(&Release) -> bool,
) -> Result<impl Iterator<Item = (String, String)>> {
    let mut keys = resource::select::<Releases, _>(view, None, usize::MAX, |one| {
        is_wanted(&one.body).then_some((Reverse(one.created), one.name, one.body.team))
    })?;
    keys.sort();
    Ok(keys.into_iter().map(|(_, key, team)| (key, team)))
}

pub(super) fn list(view: &dyn MetadataView, authority: &Authority) -> Result<Vec<NamedRelease>> {
    let keys = newest_first(view, |release| {
        targets(release).iter().all(|target| authority.owns(target))
    })?;
    let load = |(key, _): (String, String)| {
        Ok(NamedRelease {
            name: patterns(&key).0.to_owned(),
            release: resource::get::<Releases>(view, &key)?.map(|stored| stored.body),
        })
    };
    keys.take(Governance::RELEASES_LISTED_MAX)
        .map(load)
        .collect()
}

/// Returns the keys of the team's oldest release records that exceed the limits.
pub(super) fn surplus(view: &dyn MetadataView, team: &str) -> Result<Vec<String>> {
    let releases = Vec::from_iter(newest_first(view, |_| true)?);
    let mut surplus = BTreeSet::from_iter(
        releases
            .iter()
            .filter(|(_, its)| its == team)
            .skip(RELEASES_MAX),
    );
    let granted = teams::granted_teams(view)?;
    if let Some(outer) = granted
        .narrowest(team)
        .filter(|outer| outer.as_str() != team)
    {
        let nested = releases
            .iter()
            .filter(|(_, its)| outer.contains(its) && granted.narrowest(its) == Some(outer));
        surplus.extend(nested.skip(NESTED_RELEASES_MAX));
    }
    Ok(surplus.into_iter().map(|(key, _)| key.clone()).collect())
}

#[cfg(test)]
mod tests {
    use metadata::testing::images::Images;

    use super::*;

    #[test]
    fn a_busy_team_displaces_only_its_own_history() {
        let state = Images::new("a");
        for (number, team) in ["", "quiet/*"]
            .into_iter()
            .chain(["busy/*"; RELEASES_MAX + 1])
            .enumerate()
        {
            let release = Release {
                team: team.to_owned(),
                ..Release::default()
            };
            state.apply(
                resource::put::<Releases>(&key(&format!("r{number}"), &release), release, None)
                    .unwrap(),
            );
        }
        let forgotten =
            ["", "quiet/*", "busy/*"].map(|team| surplus(&state.log.snapshot(), team).unwrap());
        assert_eq!(forgotten.concat(), ["r2 busy/*"]);
    }

    #[test]
    fn narrower_teams_share_a_limit() {
        let state = Images::new("a");
        for team in ["shop/*", "shop/0"] {
            let owner = access::Rule::parse("user:ann", "owner", team).unwrap();
            state.apply(
                resource::put::<access::kinds::Grants>(&owner.name(), owner.grant(), None).unwrap(),
            );
        }
        for number in 0..NESTED_RELEASES_MAX + 2 {
            let release = Release {
                team: format!("shop/{number}"),
                ..Release::default()
            };
            state.apply(resource::put::<Releases>(&key("r", &release), release, None).unwrap());
        }
        assert_eq!(
            surplus(&state.log.snapshot(), "shop/7").unwrap(),
            ["r shop/1"]
        );
    }
}
