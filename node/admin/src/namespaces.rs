//! Everything about one pattern, for its owners.

use std::collections::BTreeMap;

use access::Role;
use access::kinds::Grants;
use metadata::policy::{QuotaUsages, Quotas, quota_id};
use metadata::query;
use metadata::resource::{self, Stored};
use proto::admin::{CreateTokenReply, CreateTokenRequest, DescribedResource};
use proto::resource::{Grant, Robot};

use crate::teams::{self, Authority};
use crate::{
    Admin, ListedToken, PAGE, Principal, Result, Review, Reviewed as _, blocking, documents, tokens,
};

const RULES: [&str; 4] = ["immutable", "retention", "scan", "signature"];
const NAMESPACES_MAX: usize = 1000;

/// A quota with its use.
pub struct QuotaUse {
    /// Its pattern.
    pub repositories: String,
    /// Each blob once.
    pub used_bytes: u64,
    /// Pushes beyond it are refused.
    pub limit_bytes: u64,
}

/// The first 500 of each thing that belongs to a pattern or binds it.
pub struct Namespace {
    /// Those that overlap it.
    pub quotas: Vec<QuotaUse>,
    /// Those within it.
    pub grants: Vec<Grant>,
    /// Those of teams within it, each with whether it is disabled.
    pub robots: Vec<(Stored<Robot>, bool)>,
    /// Of those robots.
    pub tokens: Vec<ListedToken>,
    /// Those that overlap it; read-only if an administrator made them.
    pub rules: Vec<DescribedResource>,
}

impl Admin {
    /// The patterns that the principal manages, each with its owners. Administrators also get every top-level namespace.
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
                        // Sorts after every name in it.
                        after = format!("{top}/~");
                    }
                }
                Ok(found)
            })
        })
        .await
    }

    /// For its owners and for administrators.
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
                .map(|quota| {
                    Ok(QuotaUse {
                        used_bytes: resource::get::<QuotaUsages>(view, &quota_id(&quota))?
                            .map_or(0, |usage| usage.body.used_bytes),
                        limit_bytes: quota.body.limit_bytes,
                        repositories: quota.name,
                    })
                });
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

    /// Adds the robot that owns `token`, gives it `role` on the team's pattern, and issues the token.
    #[crate::boxed]
    pub async fn add_team_robot(
        &self,
        principal: &Principal,
        team: &str,
        role: Role,
        token: CreateTokenRequest,
    ) -> Result<CreateTokenReply> {
        principal
            .authority()?
            .require_delegated(role < Role::Owner)?;
        // Three changes, of which a review could hold the second and leave half a robot.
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
