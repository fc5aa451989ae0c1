//! Owners: what they may see and change within their patterns. See decision 48.

mod accounts;
mod kinds;
mod rules;

use std::collections::{BTreeSet, HashMap};

use access::kinds::Grants;
use access::{Role, Rule};
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use runtime::offload::PerCaller;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

pub(crate) use self::rules::overlapping;
use crate::{AdminError, Principal, Result};

/// What owners may do with a kind of resource. By default, nothing.
pub(crate) trait Delegated: Kind {
    /// The most for each owned pattern; 0: owners write none.
    const OWNER_MAX: usize = 0;
    const IS_LISTED: bool = Self::OWNER_MAX > 0;

    /// The pattern whose owners may change or remove it.
    fn scope<'a>(_name: &'a str, _: &'a Self::Body) -> Option<&'a str> {
        None
    }

    /// Whether an owner who cannot change it still sees it.
    fn concerns(_: &Authority, _name: &str, _: &Self::Body) -> bool {
        false
    }

    /// Administrators and owners prune only what their own side has made.
    fn is_by_owner(_: &Self::Body) -> bool {
        false
    }

    /// A snapshot has brought it, so no file can bring it back.
    fn is_imported(_: &Self::Body) -> bool {
        false
    }

    /// Marks a body as an owner's, or refuses it.
    fn adopt(_: &dyn MetadataView, _: &Authority, _name: &str, _: &mut Self::Body) -> Result<()> {
        Ok(())
    }
}

/// The reach of an administrator or an owner.
#[derive(Clone, Debug)]
pub(crate) enum Authority {
    Admin,
    Owner {
        name: String,
        patterns: Vec<RepositoryPattern>,
    },
}

impl Principal {
    /// Refuses everybody but administrators and owners.
    pub(crate) fn authority(&self) -> Result<Authority> {
        let Err(refusal) = self.authorize() else {
            return Ok(Authority::Admin);
        };
        let patterns = self
            .session()
            .map(access::Session::owned)
            .unwrap_or_default();
        if patterns.is_empty() {
            return Err(refusal);
        }
        Ok(Authority::owner(self.name(), patterns))
    }

    /// The patterns of an owner; empty for everybody else.
    pub fn teams(&self) -> Vec<String> {
        self.authority().iter().flat_map(Authority::teams).collect()
    }

    /// Whether they administer the registry or own a part of it.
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

    /// Empty for an administrator.
    pub(crate) fn patterns(&self) -> &[RepositoryPattern] {
        match self {
            Authority::Admin => &[],
            Authority::Owner { patterns, .. } => patterns,
        }
    }

    /// The repositories that a command covers: `pattern` if it is allowed, and without one all that are.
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

    fn teams(&self) -> Vec<String> {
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
                    "the pattern {pattern} reaches beyond {owned}, which {name} owns"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Owners must not fill the web server's slots with calls that read whole namespaces, nor one owner those of the others.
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

    /// Refuses owners unless `is_delegated`.
    pub(crate) fn require_delegated(&self, is_delegated: bool) -> Result<()> {
        match self {
            Authority::Owner { name, .. } if !is_delegated => Err(AdminError::Denied(name.clone())),
            _ => Ok(()),
        }
    }

    pub(crate) fn manages<K: Delegated>(&self, stored: &Stored<K::Body>) -> bool {
        self.owns(K::scope(&stored.name, &stored.body).unwrap_or_default())
    }

    /// Whether it is of their side, the administrators' or the owners'. A team's robots count as its owners'.
    pub(crate) fn has_made<K: Delegated>(&self, stored: &Stored<K::Body>) -> bool {
        let is_owners = K::is_by_owner(&stored.body) || !K::team(&stored.body).is_empty();
        self.manages::<K>(stored) && is_owners != self.is_admin() && !K::is_imported(&stored.body)
    }

    pub(crate) fn sees<K: Delegated>(&self, stored: &Stored<K::Body>) -> bool {
        self.manages::<K>(stored) || K::concerns(self, &stored.name, &stored.body)
    }

    /// The resources of a kind that they see, after the name `after`.
    pub(crate) fn list<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Stored<K::Body>>> {
        self.require_delegated(K::IS_LISTED)?;
        Ok(resource::select::<K, _>(view, after, limit, |stored| {
            self.sees::<K>(&stored).then_some(stored)
        })?)
    }

    /// A resource to change or remove. Those of other teams do not exist for an owner.
    pub(crate) fn managed<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        name: &str,
        described: String,
    ) -> Result<Stored<K::Body>> {
        self.require_delegated(K::OWNER_MAX > 0)?;
        match resource::get::<K>(view, name)? {
            Some(stored) if self.manages::<K>(&stored) => Ok(stored),
            Some(stored) if self.sees::<K>(&stored) => Err(AdminError::Forbidden(format!(
                "{described} belongs to an administrator or a wider team"
            ))),
            _ => Err(AdminError::NotFound(described)),
        }
    }

    /// Decides whether they may write `body`, and marks an owner's. The write must expect the revision in `view`.
    pub(crate) fn admit<K: Delegated>(
        &self,
        view: &dyn MetadataView,
        name: &str,
        body: &mut K::Body,
    ) -> Result<()> {
        if self.is_admin() {
            return Ok(());
        }
        self.require_delegated(K::OWNER_MAX > 0)?;
        K::adopt(view, self, name, body)?;
        let scope = K::scope(name, body);
        self.require_delegated(scope.is_some())?;
        self.require(scope.unwrap_or_default())?;
        if resource::get::<K>(view, name)?.is_some_and(|stored| !self.manages::<K>(&stored)) {
            return Err(AdminError::Forbidden(format!(
                "{} {name} belongs to an administrator, so an owner cannot replace it",
                K::NAME
            )));
        }
        Ok(())
    }

    /// Refuses to let an owner create `added` more. A team that an owner made shares the room of the one around it.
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
                "a team has at most {} of the kind {}",
                K::OWNER_MAX,
                K::NAME
            )));
        }
        Ok(())
    }

    /// Refuses a document that must exceed [`Authority::check_room`], before its entries are planned.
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

    /// Without the patterns that an owner could have granted to themselves.
    fn outermost(&self) -> impl Iterator<Item = &RepositoryPattern> {
        let is_wider = |outer: &RepositoryPattern, inner: &RepositoryPattern| {
            outer.contains(inner.as_str())
                && (outer.as_str() < inner.as_str() || !inner.contains(outer.as_str()))
        };
        self.patterns()
            .iter()
            .filter(move |inner| !self.patterns().iter().any(|outer| is_wider(outer, inner)))
    }

    /// The team of a robot or webhook: `wanted`, or else the owned pattern that its name starts with.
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
                "the name must start with that of its team, as in {}",
                example()
            ))
        })?)
        .to_owned())
    }
}

/// The start of the names of a team's robots and webhooks, such as `shop.` for `shop/*`. No team can then take a name
/// that an administrator means to use.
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

/// Whether a grant or exemption on `pattern` holds a robot's name against the team that would create it. An owner's does so only
/// within the owner's namespace, where a narrower team could otherwise take over the wider team's access.
fn reserves(by_owner: bool, pattern: &str, robot: &str) -> bool {
    !by_owner || robot.starts_with(&name_prefix(pattern.split('/').next().unwrap_or_default()))
}

/// Every grant of the role owner.
pub(crate) fn owners(view: &dyn MetadataView) -> Result<Vec<Rule>> {
    Ok(Vec::from_iter(
        owner_grants(view)?.into_iter().map(|(_, rule)| rule),
    ))
}

/// Each is marked if an owner made it.
fn owner_grants(view: &dyn MetadataView) -> std::result::Result<Vec<(bool, Rule)>, ViewError> {
    resource::select::<Grants, _>(view, None, usize::MAX, |grant| {
        let rule = Rule::of(&grant.body).ok()?;
        (rule.role == Role::Owner).then_some((grant.body.by_owner, rule))
    })
}

/// The teams that administrators have made, and the widest of those that owners have left outside them after a handover.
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

/// Patterns that are found by their literal start, so that a lookup does not read those of other teams.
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

    /// [`narrowest`] for one target.
    pub(crate) fn narrowest(&self, target: &str) -> Option<&RepositoryPattern> {
        let starts = (0..=target.len()).filter_map(|end| self.by_prefix.get(target.get(..end)?));
        let candidates = BTreeSet::from_iter(starts.flatten());
        narrowest(
            candidates.into_iter().map(|at| &self.patterns[*at]),
            &[target],
        )
    }
}

/// The narrowest of the teams that contain all `targets`. Owning everything makes no team.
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
