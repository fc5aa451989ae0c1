//! Parses and checks the scopes of Docker's token authentication, such as `repository:team/app:pull,push`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use metadata::resource::Invalid;
use oci::RepositoryName;
use serde::{Deserialize, Serialize};

use crate::policy::Role;

/// The maximum number of scopes in one token request.
const SCOPES_MAX: usize = 100;
const REPOSITORY: &str = "repository";
const ACTIONS: [(&str, Role); 3] = [
    ("pull", Role::Pull),
    ("push", Role::Create),
    ("delete", Role::Maintain),
];

/// A resource and a set of actions on it. This is the form of each entry in a token's `access` claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    #[serde(rename = "type")]
    kind: String,
    name: String,
    #[serde(default, deserialize_with = "crate::jwt::or_empty")]
    actions: BTreeSet<String>,
}

impl Scope {
    fn new(kind: &str, name: &str, actions: impl IntoIterator<Item = impl ToString>) -> Scope {
        Scope {
            kind: kind.to_owned(),
            name: name.to_owned(),
            actions: actions
                .into_iter()
                .map(|action| action.to_string())
                .collect(),
        }
    }

    /// Returns the scope that a client must request for an operation that needs `role`.
    pub fn for_role(repository: &RepositoryName, role: Role) -> Scope {
        Scope::new(REPOSITORY, repository.as_str(), ["pull", action_of(role)])
    }

    /// Returns the scope that a client must request to list the catalog.
    pub fn catalog() -> Scope {
        Scope::new("registry", "catalog", ["*"])
    }

    /// Parses the `scope` parameters of a token request, and merges the scopes that name the same resource. Each
    /// parameter is a space-separated list of scopes. Malformed scopes are skipped, because clients also send scopes
    /// meant for other registries.
    pub fn parse_all<'a>(values: impl IntoIterator<Item = &'a str>) -> Result<Vec<Scope>, Invalid> {
        let mut merged: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
        for text in values.into_iter().flat_map(str::split_whitespace) {
            // Split at the first and last colons only, because the name may contain `host:port`.
            let parts = text
                .split_once(':')
                .and_then(|(kind, rest)| Some((kind, rest.rsplit_once(':')?)));
            let Some((kind, (name, actions))) = parts else {
                continue;
            };
            // Ignore the resource class in parentheses, as in `repository(plugin)`.
            let kind = kind.split('(').next().unwrap_or(kind);
            merged
                .entry((kind, name))
                .or_default()
                .extend(actions.split(','));
            if merged.len() > SCOPES_MAX {
                return Err(Invalid(format!(
                    "the token request has more than {SCOPES_MAX} scopes"
                )));
            }
        }
        let scopes = merged.into_iter();
        Ok(scopes
            .map(|((kind, name), actions)| Scope::new(kind, name, actions))
            .collect())
    }

    /// Returns the repository that this scope names, or `None` if it is not a repository scope.
    pub fn repository(&self) -> Option<RepositoryName> {
        RepositoryName::parse(&self.name)
            .ok()
            .filter(|_| self.kind == REPOSITORY)
    }

    pub(crate) fn is_catalog(&self) -> bool {
        self.kind == "registry" && self.name == "catalog" && self.actions.contains("*")
    }

    pub(crate) fn covers(&self, repository: &RepositoryName, role: Role) -> bool {
        self.kind == REPOSITORY && self.name == repository.as_str() && self.has(action_of(role))
    }

    /// Returns this scope with only the actions that the role `held` allows. `pull` is always included, because clients
    /// read before they push or delete.
    pub(crate) fn limited_to(&self, held: Role) -> Scope {
        let allowed = ACTIONS.into_iter().filter(|(_, needed)| *needed <= held);
        let allowed = allowed.filter(|(action, needed)| *needed == Role::Pull || self.has(action));
        Scope::new(&self.kind, &self.name, allowed.map(|(action, _)| action))
    }

    fn has(&self, action: &str) -> bool {
        self.actions.contains(action) || self.actions.contains("*")
    }

    pub(crate) fn weight(&self) -> usize {
        let actions = self.actions.iter().map(|action| action.len() + 32);
        384 + self.kind.len() + self.name.len() + actions.sum::<usize>()
    }
}

fn action_of(role: Role) -> &'static str {
    match role {
        Role::Pull => "pull",
        Role::Create | Role::Push => "push",
        Role::Maintain | Role::Owner | Role::Admin => "delete",
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let actions: Vec<&str> = self.actions.iter().map(String::as_str).collect();
        write!(f, "{}:{}:{}", self.kind, self.name, actions.join(","))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn texts(values: &[&str]) -> Vec<String> {
        let scopes = Scope::parse_all(values.iter().copied()).unwrap();
        scopes.iter().map(Scope::to_string).collect()
    }

    #[test]
    fn scopes_of_real_clients_are_merged() {
        assert_eq!(
            texts(&[
                "repository:a/b:push,pull repository(plugin):a/b:delete",
                "repository:host:5000/c:pull",
                "nonsense",
                ""
            ]),
            [
                "repository:a/b:delete,pull,push",
                "repository:host:5000/c:pull"
            ]
        );
        let many: Vec<String> = (0..=SCOPES_MAX)
            .map(|n| format!("repository:r{n}:pull"))
            .collect();
        assert!(Scope::parse_all(many.iter().map(String::as_str)).is_err());
    }

    proptest! {
        #[test]
        fn printed_scopes_parse_to_themselves(text in "[a-c:,*( ]{0,40}") {
            let once = texts(&[&text]);
            prop_assert_eq!(texts(&[&once.join(" ")]), once);
        }
    }
}
