//! The overview of a namespace (a repository pattern) for its owners: quotas, grants, robots, tokens and rules.

use std::collections::BTreeMap;

use access::Role;
use access::kinds::Grants;
use metadata::policy::Quotas;
use metadata::resource::Stored;
use proto::admin::{CreateTokenReply, CreateTokenRequest, DescribedResource, QuotaUse};
use proto::resource::{Grant, Robot};

use crate::accounts::tokens;
use crate::governance::quotas;
use crate::teams::{self, Authority};
use crate::{
    Admin, ListedToken, PAGE, Principal, Result, Review, Reviewed as _, blocking, documents,
};

const RULES: [&str; 5] = ["immutable", "retention", "scan", "signature", "block"];
const NAMESPACES_MAX: usize = 1000;

/// A team in the list of teams.
#[derive(Default)]
pub struct TeamEntry {
    /// The subjects that have the role `owner` on the team's pattern.
    pub owners: Vec<String>,
    /// The quota that has the team's pattern.
    pub quota: Option<QuotaUse>,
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
    /// Returns the first 1000 teams that the principal manages, by their repository patterns.
    #[crate::boxed]
    pub async fn namespaces(&self, principal: &Principal) -> Result<BTreeMap<String, TeamEntry>> {
        let (authority, admin) = (principal.authority()?, self.clone());
        self.read_unchecked(|_| Ok(())).await?;
        blocking(move || {
            admin.look(|view| {
                let mut found = BTreeMap::<String, TeamEntry>::new();
                for team in teams::within(view, &authority.scope("")?)?
                    .into_iter()
                    .take(NAMESPACES_MAX)
                {
                    let quota = quotas::of_pattern(view, team.as_str())?;
                    found.entry(team.as_str().to_owned()).or_default().quota = quota;
                }
                for owner in teams::owners(view)? {
                    if authority.owns(owner.repositories.as_str()) {
                        let team = found.entry(owner.repositories.as_str().to_owned());
                        team.or_default().owners.push(owner.subject.to_string());
                    }
                }
                Ok(found)
            })
        })
        .await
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
            Ok(Namespace {
                quotas: quotas::with_use(view, team.list::<Quotas>(view, None, PAGE)?)?,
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
