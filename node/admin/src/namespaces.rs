//! The overview of a namespace (a repository pattern) for its owners: quotas, grants, robots, tokens and rules.

use std::collections::BTreeMap;

use access::Role;
use access::kinds::Grants;
use metadata::policy::{QuotaUsages, Quotas, is_nearly_full, quota_id};
use metadata::query;
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::admin::{CreateTokenReply, CreateTokenRequest, DescribedResource};
use proto::resource::{Grant, Quota, Robot};

use crate::teams::{self, Authority};
use crate::{
    Admin, ListedToken, PAGE, Principal, Result, Review, Reviewed as _, blocking, documents, tokens,
};

const RULES: [&str; 5] = ["immutable", "retention", "scan", "signature", "block"];
const NAMESPACES_MAX: usize = 1000;

/// A quota and its current usage.
pub struct QuotaUse {
    /// The repository pattern that the quota applies to.
    pub repositories: String,
    /// The storage used, in bytes. Each distinct blob is counted once.
    pub used_bytes: u64,
    /// The limit in bytes. Pushes that would exceed it are refused.
    pub limit_bytes: u64,
}

impl QuotaUse {
    fn of(
        view: &dyn MetadataView,
        quota: Stored<Quota>,
    ) -> std::result::Result<QuotaUse, ViewError> {
        let usage = resource::get::<QuotaUsages>(view, &quota_id(&quota))?;
        Ok(QuotaUse {
            repositories: quota.name,
            used_bytes: usage.map_or(0, |usage| usage.body.used_bytes),
            limit_bytes: quota.body.limit_bytes,
        })
    }

    /// Returns all quotas of the cluster with their usage.
    pub fn all(view: &dyn MetadataView) -> std::result::Result<Vec<QuotaUse>, ViewError> {
        let quotas = resource::list::<Quotas>(view, "", None, usize::MAX)?;
        quotas
            .into_iter()
            .map(|quota| QuotaUse::of(view, quota))
            .collect()
    }

    /// Returns the quotas that are nearly full.
    pub fn nearly_full(quotas: &[QuotaUse]) -> impl Iterator<Item = &QuotaUse> {
        quotas.iter().filter(|quota| quota.is_nearly_full())
    }

    /// Returns true if at least 90% of the quota is used.
    pub fn is_nearly_full(&self) -> bool {
        is_nearly_full(self.used_bytes, self.limit_bytes)
    }
}

/// The resources that belong to a namespace or apply to it. Each list has at most 500 items.
pub struct Namespace {
    /// The quotas whose pattern overlaps the namespace.
    pub quotas: Vec<QuotaUse>,
    /// The grants whose pattern lies within the namespace.
    pub grants: Vec<Grant>,
    /// The robots of the teams within the namespace. The flag is true if the robot is disabled.
    pub robots: Vec<(Stored<Robot>, bool)>,
    /// The tokens of the namespace's robots.
    pub tokens: Vec<ListedToken>,
    /// The policy rules that overlap the namespace. A rule is marked read-only if an administrator created it, or if it
    /// also covers repositories outside the namespace.
    pub rules: Vec<DescribedResource>,
}

impl Admin {
    /// Returns the repository patterns that the principal manages, each with its owners. For an administrator, the
    /// result also includes every top-level namespace.
    #[crate::boxed]
    pub async fn namespaces(&self, principal: &Principal) -> Result<BTreeMap<String, Vec<String>>> {
        let (authority, admin) = (principal.authority()?, self.clone());
        let mut found =
            BTreeMap::from_iter(principal.teams().into_iter().map(|team| (team, Vec::new())));
        self.read_unchecked(|_| Ok(())).await?;
        blocking(move || {
            admin.look(|view| {
                for owner in teams::owners(view)?
                    .iter()
                    .filter(|owner| authority.owns(owner.repositories.as_str()))
                {
                    found
                        .entry(owner.repositories.as_str().to_owned())
                        .or_default()
                        .push(owner.subject.to_string());
                }
                let mut after = String::new();
                while authority.is_admin()
                    && found.len() < NAMESPACES_MAX
                    && let Some(name) = query::repositories(view, Some(&after), 1)?.pop()
                {
                    after = name.to_string();
                    if let Some((top, _)) = name.as_str().split_once('/') {
                        found.entry(format!("{top}/*")).or_default();
                        // Skip the rest of this namespace: `~` sorts after every character of a repository name.
                        after = format!("{top}/~");
                    }
                }
                Ok(found)
            })
        })
        .await
    }

    /// Returns the nearly full quotas that cover repositories of `pattern` which the principal owns. The list is empty
    /// unless the principal is an owner or an administrator.
    pub fn quota_warnings(&self, principal: &Principal, pattern: &str) -> Result<Vec<QuotaUse>> {
        let Ok(authority) = principal.authority() else {
            return Ok(Vec::new());
        };
        self.look(|view| {
            let mut quotas = authority.list::<Quotas>(view, None, usize::MAX)?;
            quotas.retain(|quota| oci::globs_overlap(&quota.name, pattern));
            let mut warnings = Vec::new();
            for quota in quotas {
                warnings.extend(Some(QuotaUse::of(view, quota)?).filter(QuotaUse::is_nearly_full));
            }
            Ok(warnings)
        })
    }

    /// Returns the overview of a namespace. The principal must own the namespace or be an administrator.
    #[crate::boxed]
    pub async fn namespace(&self, principal: &Principal, pattern: &str) -> Result<Namespace> {
        principal.authority()?.require(pattern)?;
        let team = Authority::Owner {
            name: principal.name().to_owned(),
            patterns: vec![pattern.parse()?],
        };
        self.read_unchecked(|view| {
            let quotas = team
                .list::<Quotas>(view, None, PAGE)?
                .into_iter()
                .map(|quota| Ok(QuotaUse::of(view, quota)?));
            Ok(Namespace {
                quotas: quotas.collect::<Result<_>>()?,
                grants: team
                    .list::<Grants>(view, None, PAGE)?
                    .into_iter()
                    .map(|grant| grant.body)
                    .collect(),
                robots: crate::accounts::robots_of(view, &team, None)?,
                tokens: tokens::list(view, None, self.now_ms(), |owner| {
                    Ok(team.owns(&tokens::team_of(view, owner)?))
                })?,
                rules: documents::get(view, &team, &RULES.map(str::to_owned), false)?
                    .into_iter()
                    .take(PAGE)
                    .collect(),
            })
        })
        .await
    }

    /// Creates the robot named in `token.owner`, grants it `role` on the team's repositories, and issues its token.
    #[crate::boxed]
    pub async fn add_team_robot(
        &self,
        principal: &Principal,
        team: &str,
        role: Role,
        token: CreateTokenRequest,
    ) -> Result<CreateTokenReply> {
        principal.authority()?.require_delegated(
            role < Role::Owner,
            format_args!("give a robot the role {role}"),
        )?;
        // This takes three separate changes. Plan review is turned off, because stopping at the second change would
        // leave a robot without its grant and token.
        let (admin, principal, team) = (
            self.reviewed(&Review::default()),
            principal.clone(),
            team.to_owned(),
        );
        self.tracked(async move {
            let robot = Robot {
                description: token.description.clone(),
                team: team.clone(),
                oidc: None,
            };
            admin
                .add_robot(
                    &principal,
                    token.owner.strip_prefix("robot:").unwrap_or_default(),
                    robot,
                    false,
                )
                .await?;
            admin
                .add_grants(&principal, &token.owner, &role.to_string(), &[team])
                .await?;
            admin.issue_token(&principal, token).await
        })
        .await
    }
}
