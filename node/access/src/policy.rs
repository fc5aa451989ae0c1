//! Roles, and the grants that apply to one caller. Grants only allow; whatever none allows is denied.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::str::FromStr;

use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid};
use metadata::view::{MetadataView, ViewError};
use oci::RepositoryName;
use proto::resource as pb;

use crate::kinds::{Grants, Memberships};
use crate::subject::{Name, Subject};

/// What a grant allows. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Read and list.
    Pull,
    /// Upload, and create tags.
    Create,
    /// Move existing tags too.
    Push,
    /// Delete.
    Maintain,
    /// Manage the grants, robots, rules, releases and webhooks within the pattern. `Admin` includes it only on `*`.
    Owner,
    /// On every repository: administer the registry.
    Admin,
}

impl Role {
    const NAMES: [(Role, &'static str); 6] = [
        (Role::Pull, "pull"),
        (Role::Create, "create"),
        (Role::Push, "push"),
        (Role::Maintain, "maintain"),
        (Role::Owner, "owner"),
        (Role::Admin, "admin"),
    ];

    /// The least role for an action, which may also be named by that role.
    pub fn for_action(action: &str) -> Result<Role, Invalid> {
        match action.to_lowercase().as_str() {
            "overwrite" => Ok(Role::Push),
            "delete" => Ok(Role::Maintain),
            role => role.parse().map_err(|_| {
                Invalid(format!(
                    "unknown action {action:?}: use pull, create, push, overwrite, delete, owner or admin"
                ))
            }),
        }
    }
}

impl FromStr for Role {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Role, Invalid> {
        let mut known = Role::NAMES.into_iter();
        let found = known.find(|(_, name)| name.eq_ignore_ascii_case(text));
        found.map(|(role, _)| role).ok_or_else(|| {
            Invalid(format!(
                "unknown role {text:?}: use pull, create, push, maintain, owner or admin"
            ))
        })
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Role::NAMES[*self as usize].1)
    }
}

/// A parsed grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// For whom.
    pub subject: Subject,
    /// What.
    pub role: Role,
    /// Where.
    pub repositories: RepositoryPattern,
}

impl Rule {
    /// From the three words of `clusterctl grant add`.
    pub fn parse(subject: &str, role: &str, repositories: &str) -> Result<Rule, Invalid> {
        Ok(Rule {
            subject: Subject::parse(subject)?,
            role: role.parse()?,
            repositories: repositories.parse()?,
        })
    }

    /// Refuses a new grant that would let everybody administer.
    pub fn check_new(&self) -> Result<(), Invalid> {
        if self.subject == Subject::Anonymous && self.role >= Role::Owner {
            return Err(Invalid(format!("anonymous cannot be an {}", self.role)));
        }
        Ok(())
    }

    /// The rule of a stored grant.
    pub fn of(grant: &pb::Grant) -> Result<Rule, Invalid> {
        Rule::parse(&grant.subject, &grant.role, &grant.repositories)
    }

    /// Whether it makes its subject an owner of its pattern.
    pub fn owns(&self) -> bool {
        self.role == Role::Owner || (self.role == Role::Admin && self.repositories.matches_all())
    }

    /// The name of its resource.
    pub fn name(&self) -> String {
        format!(
            "{}{}:{}",
            self.subject.prefix(),
            self.role,
            self.repositories.as_str()
        )
    }

    /// The body of its resource.
    pub fn grant(&self) -> pb::Grant {
        pb::Grant {
            subject: self.subject.to_string(),
            role: self.role.to_string(),
            repositories: self.repositories.as_str().to_owned(),
            by_owner: false,
        }
    }
}

/// The grants of one caller, indexed by the literal start of their patterns: a decision does not slow down with their number.
#[derive(Debug, Default)]
pub struct Permissions {
    by_prefix: HashMap<String, Vec<Rule>>,
    prefix_lengths: BTreeSet<usize>,
    /// The caller, and all that they belong to.
    pub(crate) subjects: BTreeSet<Subject>,
}

impl Permissions {
    /// What `subject` holds itself, through its local groups and `more_groups`, and as anybody.
    pub fn load(
        view: &dyn MetadataView,
        subject: &Subject,
        more_groups: &[Name],
    ) -> Result<Permissions, ViewError> {
        let mut subjects = BTreeSet::from([Subject::Anonymous, subject.clone()]);
        if *subject != Subject::Anonymous {
            subjects.insert(Subject::Authenticated);
        }
        let memberships = resource::list::<Memberships>(view, &subject.prefix(), None, usize::MAX)?;
        let groups = memberships
            .iter()
            .flat_map(|stored| Name::group(&stored.body.group));
        subjects.extend(groups.chain(more_groups.to_vec()).map(Subject::Group));
        let mut permissions = Permissions::default();
        for subject in &subjects {
            for stored in Grants::of(view, subject)? {
                // A role of a later version allows nothing here.
                if let Ok(rule) = Rule::of(&stored.body) {
                    permissions.add(rule);
                }
            }
        }
        Ok(Permissions {
            subjects,
            ..permissions
        })
    }

    pub(crate) fn add(&mut self, rule: Rule) {
        let prefix = rule.repositories.prefix().to_owned();
        self.prefix_lengths.insert(prefix.len());
        self.by_prefix.entry(prefix).or_default().push(rule);
    }

    /// The grant with the highest role on a repository.
    pub fn best(&self, repository: &RepositoryName) -> Option<&Rule> {
        self.covering(repository.as_str())
            .max_by_key(|rule| rule.role)
    }

    /// The grants that apply to a repository, or to all that a pattern matches.
    pub fn covering(&self, pattern: &str) -> impl Iterator<Item = &Rule> {
        let lengths = self.prefix_lengths.iter();
        let prefixes = lengths.map_while(|length| pattern.get(..*length));
        prefixes
            .filter_map(|prefix| self.by_prefix.get(prefix))
            .flatten()
            .filter(|rule| rule.repositories.contains(pattern))
    }

    /// Whether the caller is this subject, or belongs to it.
    pub fn is(&self, subject: &str) -> bool {
        Subject::parse(subject).is_ok_and(|subject| self.subjects.contains(&subject))
    }

    /// The role on a repository.
    pub fn role(&self, repository: &RepositoryName) -> Option<Role> {
        self.best(repository).map(|rule| rule.role)
    }

    /// The role that holds on every repository.
    pub fn global_role(&self) -> Option<Role> {
        let rules = self.by_prefix.get("")?.iter();
        let global = rules.filter(|rule| rule.repositories.matches_all());
        global.map(|rule| rule.role).max()
    }

    /// Every grant that applies.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.by_prefix.values().flatten()
    }
}
