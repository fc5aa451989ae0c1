//! Decides what repository owners may see and change within the patterns that they own. See design decision 48.

mod accounts;
mod kinds;
mod list;
pub(crate) mod namespaces;
mod rules;

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use access::kinds::Grants;
use access::{Role, Rule};
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use runtime::offload::PerCaller;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

pub(crate) use self::list::{of_repository, within};
pub(crate) use self::rules::overlapping;
use crate::{AdminError, Principal, Result};

/// Defines what repository owners may do with a resource kind. By default they have no access.
pub(crate) trait Delegated: Kind {
    /// The maximum number of resources of this kind for each owned pattern. If 0, owners cannot write this kind.
    const OWNER_MAX: usize = 0;
    const IS_LISTED: bool = Self::OWNER_MAX > 0;

    /// Returns the repository pattern whose owners may change or remove the resource, or `None` if only administrators
    /// may.
    fn scope<'a>(_name: &'a str, _: &'a Self::Body) -> Option<&'a str> {
        None
    }

    /// Returns true if the owner may see the resource even without being allowed to change it.
    fn concerns(_: &Authority, _name: &str, _: &Self::Body) -> bool {
        false
    }

    /// Returns the resource's `by_owner` flag, or false if this kind has none. With `apply --prune`, administrators do
    /// not delete owners' resources, and vice versa.
    fn is_by_owner(_: &Self::Body) -> bool {
        false
    }

    /// Returns true if the resource came from a snapshot import. It is never pruned, because a document could not
    /// recreate it.
    fn is_imported(_: &Self::Body) -> bool {
        false
    }

    /// Checks a resource that an owner wants to write, and sets its `team` or `by_owner` field.
    fn adopt(_: &dyn MetadataView, _: &Authority, _name: &str, _: &mut Self::Body) -> Result<()> {
        Ok(())
    }
}

/// The repositories that a caller may administer: all of them for an administrator, or the owned patterns for an owner.
#[derive(Clone, Debug)]
pub(crate) enum Authority {
    Admin,
    Owner {
        name: String,
        patterns: Vec<RepositoryPattern>,
    },
}

impl Principal {
    /// Returns what the principal may administer. Fails unless it is an administrator or an owner.
    pub(crate) fn authority(&self) -> Result<Authority> {
        let Err(refusal) = self.authorize() else {
            return Ok(Authority::Admin);
        };
        let patterns = self
            .session()
            .map(access::Session::owned)
            .unwrap_or_default();
        match refusal {
            _ if !patterns.is_empty() => Ok(Authority::owner(self.name(), patterns)),
            AdminError::Denied(name) => Err(AdminError::Forbidden(format!(
                "{name} needs the role owner on the repositories, or admin on *; `clusterctl \
                 whoami` lists your roles"
            ))),
            refusal => Err(refusal),
        }
    }

    /// Returns the authority with which the principal may read settings and events. An auditor gets `Authority::Admin`,
    /// so never use the result to authorize a change.
    pub(crate) fn visibility(&self) -> Result<Authority> {
        if self.is_auditor() {
            Ok(Authority::Admin)
        } else {
            self.authority()
        }
    }

    /// Returns the repository patterns that the principal owns. Empty for administrators and for other non-owners.
    pub fn teams(&self) -> Vec<String> {
        self.authority().iter().flat_map(Authority::teams).collect()
    }

    /// Returns true if the principal is an administrator, or owns all repositories that `pattern` matches.
    pub fn owns(&self, pattern: &str) -> bool {
        self.authority()
            .is_ok_and(|authority| authority.owns(pattern))
    }

    /// Returns true if the principal may see who has pulled the repository's images.
    pub fn sees_pullers(&self, name: &oci::RepositoryName) -> bool {
        self.is_auditor() || self.owns(name.as_str())
    }

    /// Returns true if the principal is an administrator or owns at least one repository pattern.
    pub fn is_manager(&self) -> bool {
        self.authority().is_ok()
    }
}

impl Authority {
    fn owner(name: &str, mut patterns: Vec<RepositoryPattern>) -> Authority {
        patterns.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        patterns.dedup();
        Authority::Owner {
            name: name.to_owned(),
            patterns,
        }
    }

    pub(crate) fn is_admin(&self) -> bool {
        matches!(self, Authority::Admin)
    }

    /// Returns the owned repository patterns. The list is empty for an administrator.
    pub(crate) fn patterns(&self) -> &[RepositoryPattern] {
        match self {
            Authority::Admin => &[],
            Authority::Owner { patterns, .. } => patterns,
        }
    }

    /// Returns the repository patterns that a command applies to. This is `pattern`, which the caller must own, or all
    /// of the caller's patterns if `pattern` is empty.
    pub(crate) fn scope(&self, pattern: &str) -> Result<Vec<String>> {
        if !pattern.is_empty() {
            self.require(pattern)?;
            Ok(vec![pattern.to_owned()])
        } else if self.is_admin() {
            Ok(vec!["*".to_owned()])
        } else {
            Ok(self.teams())
        }
    }

    pub(crate) fn teams(&self) -> Vec<String> {
        Vec::from_iter(
            self.patterns()
                .iter()
                .map(|owned| owned.as_str().to_owned()),
        )
    }

    pub(crate) fn owns(&self, pattern: &str) -> bool {
        self.is_admin()
            || (!pattern.is_empty() && self.patterns().iter().any(|owned| owned.contains(pattern)))
    }

    fn overlaps(&self, pattern: &str) -> bool {
        self.patterns().iter().any(|owned| owned.overlaps(pattern))
    }

    pub(crate) fn require(&self, pattern: &str) -> Result<()> {
        match self {
            Authority::Owner { name, patterns } if !self.owns(pattern) => {
                let owned =
                    Vec::from_iter(patterns.iter().map(RepositoryPattern::as_str)).join(", ");
                Err(AdminError::Forbidden(format!(
                    "the pattern {pattern} matches repositories outside {owned}, which {name} owns"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Acquires the permits for an expensive call that reads a whole namespace. The global limit keeps owners from
    /// occupying all of the web server's request slots, and the per-owner limit keeps one owner from blocking the
    /// others. Administrators need no permit.
    pub(crate) fn long_call(
        &self,
    ) -> Result<Option<(OwnedSemaphorePermit, SemaphorePermit<'static>)>> {
        static TURNS: Semaphore = Semaphore::const_new(4);
        static OWN_TURNS: PerCaller = PerCaller::new(2);
        let Authority::Owner { name, .. } = self else {
            return Ok(None);
        };
        let own = OWN_TURNS.of(name).try_acquire_owned().ok();
        let turn = own.zip(TURNS.try_acquire().ok()).ok_or_else(|| {
            AdminError::Unavailable(
                "this node is busy with other rewinds, previews or retention runs".to_owned(),
            )
        });
        turn.map(Some)
    }

    /// Fails if the caller is an owner and `is_delegated` is false. Administrators always pass. `action` completes the
    /// message, such as "remove a user".
    pub(crate) fn require_delegated(
        &self,
        is_delegated: bool,
        action: fmt::Arguments<'_>,
    ) -> Result<()> {
        match self {
            Authority::Owner { name, .. } if !is_delegated => Err(AdminError::Forbidden(format!(
                "{name} needs the role admin on * to {action}"
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn manages<K: Delegated>(&self, stored: &Stored<K::Body>) -> bool {
        self.owns(K::scope(&stored.name, &stored.body).unwrap_or_default())
    }

    /// Returns true if the caller manages the resource and counts as its creator. All administrators count as one
    /// creator, and so do all owners. A resource that belongs to a team, such as a team's robot, counts as created by
    /// owners. An imported resource has no creator.
    pub(crate) fn has_made<K: Delegated>(&self, stored: &Stored<K::Body>) -> bool {
        let is_owners = K::is_by_owner(&stored.body) || !K::team(&stored.body).is_empty();
        self.manages::<K>(stored) && is_owners != self.is_admin() && !K::is_imported(&stored.body)
    }

    pub(crate) fn sees<K: Delegated>(&self, stored: &Stored<K::Body>) -> bool {
        self.manages::<K>(stored) || K::concerns(self, &stored.name, &stored.body)
    }

    /// Returns up to `limit` resources of kind `K` that the caller may see, starting after the name `after`.
    pub(crate) fn list<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Stored<K::Body>>> {
        self.require_delegated(
            K::IS_LISTED,
            format_args!("list resources of kind {}", K::NAME),
        )?;
        Ok(resource::select::<K, _>(view, after, limit, |stored| {
            self.sees::<K>(&stored).then_some(stored)
        })?)
    }

    /// Returns a resource that the caller may change or remove. For an owner, other teams' resources are reported as
    /// not found.
    pub(crate) fn managed<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        name: &str,
        described: String,
    ) -> Result<Stored<K::Body>> {
        self.require_delegated(K::OWNER_MAX > 0, format_args!("change {described}"))?;
        match resource::get::<K>(view, name)? {
            Some(stored) if self.manages::<K>(&stored) => Ok(stored),
            Some(stored) if self.sees::<K>(&stored) => Err(AdminError::Forbidden(format!(
                "{described} belongs to an administrator or a wider team, so this team cannot \
                 change it"
            ))),
            _ => Err(AdminError::NotFound(described)),
        }
    }

    /// Checks that the caller may write `body`. If the caller is a repository owner, also sets the `team` or `by_owner`
    /// field of `body`.
    ///
    /// The check depends on the stored resource, so the write must fail if that resource has changed since `view`.
    pub(crate) fn admit<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        name: &str,
        body: &mut K::Body,
    ) -> Result<()> {
        if self.is_admin() {
            return Ok(());
        }
        self.require_delegated(K::OWNER_MAX > 0, format_args!("change {} {name}", K::NAME))?;
        K::adopt(view, self, name, body)?;
        let scope = K::scope(name, body);
        self.require_delegated(scope.is_some(), format_args!("change {} {name}", K::NAME))?;
        self.require(scope.unwrap_or_default())?;
        if resource::get::<K>(view, name)?.is_some_and(|stored| !self.manages::<K>(&stored)) {
            return Err(AdminError::Forbidden(format!(
                "{} {name} belongs to an administrator, so an owner cannot replace it",
                K::NAME
            )));
        }
        Ok(())
    }

    /// Fails if creating `added` more resources would exceed an owner's limit. A sub-team that an owner created shares
    /// the limit of its parent team.
    pub(crate) fn check_room<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        added: usize,
    ) -> Result<()> {
        if self.is_admin() || added == 0 {
            return Ok(());
        }
        let granted = granted_teams(view)?;
        let patterns = Vec::from_iter(
            self.patterns()
                .iter()
                .map(|owned| granted.narrowest(owned.as_str()).unwrap_or(owned).clone()),
        );
        let teams = Authority::owner("", patterns);
        let most = K::OWNER_MAX * teams.outermost().count();
        let held = resource::select::<K, _>(view, None, most, |stored| {
            teams.manages::<K>(&stored).then_some(())
        })?;
        if held.len() + added > most {
            return Err(AdminError::Precondition(format!(
                "resource limit reached: a team can have at most {} resources of the kind {}",
                K::OWNER_MAX,
                K::NAME
            )));
        }
        Ok(())
    }

    /// Rejects a document early if it has so many entries that [`Authority::check_room`] is certain to fail.
    pub(crate) fn check_entries<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        count: usize,
    ) -> Result<()> {
        if self.is_admin() || count <= K::OWNER_MAX {
            return Ok(());
        }
        let stored = resource::select::<K, _>(view, None, count, |stored| {
            self.manages::<K>(&stored).then_some(())
        })?;
        self.check_room::<K>(view, count - stored.len())
    }

    /// Returns the owned patterns that are not contained in another owned pattern. Nested patterns are left out,
    /// because owners can grant themselves any pattern inside one that they own.
    pub(crate) fn outermost(&self) -> impl Iterator<Item = &RepositoryPattern> {
        let is_wider = |outer: &RepositoryPattern, inner: &RepositoryPattern| {
            outer.contains(inner.as_str())
                && (outer.as_str() < inner.as_str() || !inner.contains(outer.as_str()))
        };
        self.patterns()
            .iter()
            .filter(move |inner| !self.patterns().iter().any(|outer| is_wider(outer, inner)))
    }

    /// Returns the team that a new robot, webhook or image set belongs to. This is `wanted` or, if that is empty, an
    /// owned pattern. In both cases `name` must start with the team's name prefix.
    fn team_named(&self, name: &str, wanted: &str) -> Result<String> {
        let owned = self.patterns().iter().map(RepositoryPattern::as_str);
        let teams: Vec<&str> = if wanted.is_empty() {
            owned.collect()
        } else {
            self.require(wanted)?;
            vec![wanted]
        };
        let fitting = teams.iter().filter(|team| {
            name.strip_prefix(&name_prefix(team))
                .is_some_and(|rest| !rest.is_empty())
        });
        let team = fitting.max_by_key(|team| (name_prefix(team).len(), team.ends_with('*')));
        let example = || format!("{}{name}", name_prefix(teams.first().unwrap_or(&"*")));
        Ok((*team.ok_or_else(|| {
            Invalid(format!(
                "the name must start with its team's prefix, as in {}",
                example()
            ))
        })?)
        .to_owned())
    }
}

/// Returns the required name prefix for a team's robots and webhooks, such as `shop.` for `shop/*`. The prefix keeps
/// teams from taking names that an administrator wants to use.
pub fn name_prefix(team: &str) -> String {
    let parts = team
        .split(['/', '*'])
        .map(|part| part.trim_matches(['-', '_', '.']));
    let prefix: String = parts
        .filter(|part| !part.is_empty())
        .flat_map(|part| [part, "."])
        .collect();
    if prefix.is_empty() {
        "team.".to_owned()
    } else {
        prefix
    }
}

/// Returns true if an existing grant or exemption for `robot` on `pattern` prevents another team from creating a robot
/// with that name.
///
/// An administrator's grant always reserves the name. An owner's grant only reserves a name in the same top-level
/// namespace as `pattern`. Without this, a sub-team could create the robot and so obtain its parent team's access.
fn reserves(by_owner: bool, pattern: &str, robot: &str) -> bool {
    !by_owner || robot.starts_with(&name_prefix(pattern.split('/').next().unwrap_or_default()))
}

/// Returns all grants of the role `owner`.
pub(crate) fn owners(view: &dyn MetadataView) -> Result<Vec<Rule>> {
    Ok(Vec::from_iter(
        owner_grants(view)?.into_iter().map(|(_, rule)| rule),
    ))
}

/// Returns all grants of the role `owner`. The flag is true if the grant was created by an owner.
fn owner_grants(view: &dyn MetadataView) -> std::result::Result<Vec<(bool, Rule)>, ViewError> {
    resource::select::<Grants, _>(view, None, usize::MAX, |grant| {
        let rule = Rule::of(&grant.body).ok()?;
        (rule.role == Role::Owner).then_some((grant.body.by_owner, rule))
    })
}

/// Returns the teams that have their own resource limits. These include all teams that administrators created. A team
/// that an owner created is included only if it is not inside another team. This can happen after the grant of the
/// owner who created the team is removed.
pub(crate) fn granted_teams(view: &dyn MetadataView) -> std::result::Result<Teams, ViewError> {
    let mut grants = owner_grants(view)?;
    grants.sort_by_cached_key(|(by_owner, rule)| {
        (*by_owner, rule.repositories.as_str().replace('*', "").len())
    });
    let mut teams = Teams::default();
    for (by_owner, rule) in grants {
        if !by_owner || teams.narrowest(rule.repositories.as_str()).is_none() {
            teams.add(rule.repositories);
        }
    }
    Ok(teams)
}

/// A set of team patterns, indexed by their literal prefix so that a lookup does not scan all teams.
#[derive(Default)]
pub(crate) struct Teams {
    pub(crate) patterns: Vec<RepositoryPattern>,
    by_prefix: HashMap<String, Vec<usize>>,
}

impl Teams {
    fn add(&mut self, team: RepositoryPattern) {
        let same = self.by_prefix.entry(team.prefix().to_owned()).or_default();
        if same.iter().all(|at| self.patterns[*at] != team) {
            same.push(self.patterns.len());
            self.patterns.push(team);
        }
    }

    /// Returns the most specific team that contains `target`. See [`narrowest`].
    pub(crate) fn narrowest(&self, target: &str) -> Option<&RepositoryPattern> {
        let starts = (0..=target.len()).filter_map(|end| self.by_prefix.get(target.get(..end)?));
        let candidates = BTreeSet::from_iter(starts.flatten());
        narrowest(
            candidates.into_iter().map(|at| &self.patterns[*at]),
            &[target],
        )
    }
}

/// Returns the most specific team that contains all `targets`. The pattern `*` does not count as a team.
pub(crate) fn narrowest<'t>(
    teams: impl IntoIterator<Item = &'t RepositoryPattern>,
    targets: &[&str],
) -> Option<&'t RepositoryPattern> {
    teams
        .into_iter()
        .filter(|team| !team.matches_all() && targets.iter().all(|target| team.contains(target)))
        .reduce(|best, team| {
            if best.contains(team.as_str()) {
                team
            } else {
                best
            }
        })
}
