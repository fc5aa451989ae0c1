//! The rules for what owners may do with their team's grants, robots and webhooks.

use access::kinds::{Grants, Memberships, Robots};
use access::{AUDITOR, Name, Role, Rule, Subject};
use metadata::resource::{self, Invalid};
use metadata::view::MetadataView;
use proto::resource::{Grant, OidcTrust, Robot, Webhook};
use webhook::{AllowedHosts, Webhooks};

use super::{Authority, Delegated};
use crate::{AdminError, Result};

fn require_allowed(view: &dyn MetadataView, url: &str) -> Result<()> {
    if AllowedHosts::allow(view, url)? {
        return Ok(());
    }
    // The message names only the host, because the rest of a webhook's URL may be a secret.
    let entry = AllowedHosts::entry_for(url).unwrap_or_else(|| "HOST".to_owned());
    Err(AdminError::Forbidden(format!(
        "teams may not send webhooks to {entry}; an administrator can allow that with `clusterctl \
         webhook allow {}`",
        input::shell_word(&entry)
    )))
}

/// Fails if the robot would need OIDC discovery for an issuer that no robot uses yet. Discovery fetches URLs chosen by
/// the issuer, so only an administrator may introduce a new issuer.
fn require_known_issuer(view: &dyn MetadataView, trust: &OidcTrust) -> Result<()> {
    let is_same = |other: &OidcTrust| other.jwks.is_empty() && other.issuer == trust.issuer;
    if trust.jwks.is_empty()
        && resource::select::<Robots, _>(view, None, 1, |robot| robot.body.oidc.filter(is_same))?
            .is_empty()
    {
        return Err(AdminError::Forbidden(
            "no robot trusts this issuer yet; give the issuer's keys as jwks, or have an \
             administrator add the first robot for this issuer"
                .to_owned(),
        ));
    }
    Ok(())
}

impl Delegated for Grants {
    const OWNER_MAX: usize = 500;

    fn scope<'a>(_: &'a str, grant: &'a Grant) -> Option<&'a str> {
        (grant.role.parse::<Role>().ok()? <= Role::Owner).then_some(&grant.repositories)
    }

    fn concerns(authority: &Authority, _: &str, grant: &Grant) -> bool {
        authority.owns(&grant.repositories)
    }

    fn is_by_owner(grant: &Grant) -> bool {
        grant.by_owner
    }

    fn adopt(view: &dyn MetadataView, _: &Authority, name: &str, grant: &mut Grant) -> Result<()> {
        if grant.role == AUDITOR {
            let problem = format!("only an administrator can grant the role {AUDITOR}");
            return Err(AdminError::Forbidden(problem));
        }
        let (rule, stored) = (Rule::of(grant)?, resource::get::<Grants>(view, name)?);
        if stored.is_none() && rule.subject == Subject::Anonymous && rule.role > Role::Pull {
            return Err(AdminError::Forbidden(
                "only an administrator can let anonymous clients do more than pull".to_owned(),
            ));
        }
        // Only an administrator may make a robot an owner. Rate limits apply to each owner separately, so an owner
        // could otherwise bypass the limits by making robots into additional owners.
        if stored.is_none()
            && rule.role == Role::Owner
            && !matches!(rule.subject, Subject::User(_) | Subject::Group(_))
        {
            return Err(AdminError::Forbidden(format!(
                "only an administrator can make {} an owner",
                rule.subject
            )));
        }
        grant.by_owner = stored.is_none_or(|stored| stored.body.by_owner);
        Ok(())
    }
}

impl Delegated for Robots {
    const OWNER_MAX: usize = 100;

    fn scope<'a>(_: &'a str, robot: &'a Robot) -> Option<&'a str> {
        Some(&robot.team)
    }

    fn adopt(
        view: &dyn MetadataView,
        authority: &Authority,
        name: &str,
        robot: &mut Robot,
    ) -> Result<()> {
        let stored = resource::get::<Robots>(view, name)?
            .filter(|stored| authority.manages::<Robots>(stored));
        robot
            .oidc
            .iter()
            .try_for_each(|trust| require_known_issuer(view, trust))?;
        if let Some(stored) = stored {
            robot.team = stored.body.team;
            return Ok(());
        }
        robot.team = authority.team_named(name, &robot.team)?;
        // Grants, groups and rules can refer to a robot before it exists. An owner must not gain those permissions by
        // creating a robot with that name.
        let subject = Subject::Robot(Name::account(name)?);
        if !Grants::of(view, &subject)?.iter().all(|grant| {
            authority.manages::<Grants>(grant)
                || !super::reserves(grant.body.by_owner, &grant.body.repositories, name)
        }) || !resource::list::<Memberships>(view, &subject.prefix(), None, 1)?.is_empty()
            || super::rules::is_exempt_elsewhere(view, authority, name)?
            || subject.is_disabled(view)?
        {
            return Err(AdminError::Forbidden(format!(
                "the name {subject} is in use outside the team; choose another"
            )));
        }
        Ok(())
    }
}

impl Delegated for Webhooks {
    const OWNER_MAX: usize = 8;

    fn scope<'a>(_: &'a str, webhook: &'a Webhook) -> Option<&'a str> {
        Some(&webhook.team)
    }

    fn adopt(
        view: &dyn MetadataView,
        authority: &Authority,
        name: &str,
        webhook: &mut Webhook,
    ) -> Result<()> {
        webhook.team = authority.team_named(name, "")?;
        // Default to the team's repositories, because a webhook without a pattern receives every event of the cluster.
        if webhook.repositories.is_empty() {
            webhook.repositories.push(webhook.team.clone());
        }
        let team: metadata::pattern::RepositoryPattern = webhook.team.parse()?;
        for pattern in &webhook.repositories {
            authority.require(pattern)?;
            if !team.contains(pattern) {
                return Err(Invalid(format!(
                    "the webhook belongs to the team {}, but {pattern} matches repositories \
                     outside that team",
                    webhook.team
                ))
                .into());
            }
        }
        require_allowed(view, &webhook.url)
    }
}
