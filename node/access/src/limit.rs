//! Restricts a token to a subset of its owner's permissions.

use metadata::pattern::RepositoryPattern;
use metadata::resource::Invalid;
use proto::resource::AccessToken;

use crate::policy::{Permissions, Role, Rule};
use crate::subject::Subject;

const PATTERNS_MAX: usize = 32;

/// The highest role that a token may use, and the repositories that it may access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenLimit {
    role: Role,
    patterns: Vec<RepositoryPattern>,
}

impl TokenLimit {
    /// Returns the token's restrictions, or `None` if the token has all of its owner's permissions.
    pub fn of(token: &AccessToken) -> Result<Option<TokenLimit>, Invalid> {
        if token.repositories.len() > PATTERNS_MAX {
            return Err(Invalid(format!(
                "the token has too many repository patterns; give at most {PATTERNS_MAX} patterns"
            )));
        }
        let role = match token.role.as_str() {
            "" if token.repositories.is_empty() => Role::Admin,
            // A token that lists repositories but no role is limited to `maintain`. The `owner` role must be requested
            // explicitly, because it can create robots that outlive the token.
            "" => Role::Maintain,
            role => role.parse()?,
        };
        let texts = token
            .repositories
            .iter()
            .map(String::as_str)
            .chain(token.repositories.is_empty().then_some("*"));
        let patterns: Vec<RepositoryPattern> = texts.map(str::parse).collect::<Result<_, _>>()?;
        let is_limited = role < Role::Admin || !patterns.iter().any(RepositoryPattern::matches_all);
        Ok(is_limited.then_some(TokenLimit { role, patterns }))
    }

    /// Returns the part of the owner's permissions, `held`, that the token may use.
    ///
    /// A grant is kept only if its repository pattern contains one of the token's patterns, or is contained in one. The
    /// narrower of the two patterns then applies. For example, a grant on `team/*` and a token limited to `team/app`
    /// give access to `team/app`.
    pub(crate) fn apply(&self, held: &Permissions) -> Permissions {
        let mut limited = Permissions::default();
        limited.subjects.clone_from(&held.subjects);
        limited.scan_guard.clone_from(&held.scan_guard);
        for rule in held.rules() {
            // Keep grants to anonymous users unchanged, so that a caller with a token can always do at least as much as
            // an anonymous caller.
            if rule.subject == Subject::Anonymous {
                limited.add(rule.clone());
                continue;
            }
            let ceiling = if rule.owns() {
                Role::Owner
            } else {
                Role::Maintain
            };
            for pattern in &self.patterns {
                let pairs = [(pattern, &rule.repositories), (&rule.repositories, pattern)];
                if let Some((_, inner)) = pairs
                    .into_iter()
                    .find(|(outer, inner)| outer.contains(inner.as_str()))
                {
                    limited.add(Rule {
                        subject: rule.subject.clone(),
                        role: rule.role.min(self.role).min(ceiling),
                        repositories: inner.clone(),
                    });
                }
            }
        }
        limited
    }
}

#[cfg(test)]
mod tests {
    use oci::{RepositoryName, glob_matches};
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    const ROLE: &str = "pull|push|maintain|owner|admin";
    const PATTERN: &str = "[ab*]{1,2}";

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(36), cases: 2000, ..Config::default() })]

        #[test]
        fn a_limit_only_takes_away(granted in ROLE, on in PATTERN, role in ROLE, pattern in PATTERN, name in "[ab]{1,3}") {
            let (mut held, grant) = (Permissions::default(), Rule::parse("user:ann", &granted, &on).unwrap());
            held.add(grant.clone());
            let token = AccessToken { role, repositories: vec![pattern.clone()], ..AccessToken::default() };
            if let Some(limit) = TokenLimit::of(&token).unwrap() {
                let (limited, name) = (limit.apply(&held), RepositoryName::parse(&name).unwrap());
                let most = held.role(&name).min(glob_matches(&pattern, name.as_str()).then_some(limit.role));
                assert!(limited.role(&name) <= most && limited.global_role() < Some(Role::Admin));
                assert!(grant.owns() || !limited.rules().any(Rule::owns));
                assert!(!grant.repositories.contains(&pattern) || limited.role(&name) >= most.min(Some(Role::Maintain)));
            }
        }
    }
}
