//! Roles, and the grants that apply to one caller. There are no deny rules: a request is denied unless a grant allows
//! it.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::str::FromStr;

use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid};
use metadata::view::{MetadataView, ViewError};
use oci::RepositoryName;
use proto::resource as pb;

use crate::kinds::{Grants, Memberships};
use crate::scan_guard::ScanGuard;
use crate::subject::{Name, Subject};

/// The role that may read the audit log, and the cluster's health and settings. It is not a variant of [`Role`],
/// because it includes no other role and gives no access to repositories.
pub const AUDITOR: &str = "auditor";

/// A level of access to repositories. Each role includes the roles listed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// May pull and list content.
    Pull,
    /// May upload content and create new tags.
    Create,
    /// May also overwrite existing tags.
    Push,
    /// May also delete tags, manifests and blobs.
    Maintain,
    /// May manage grants, robots, rules, releases and webhooks for the matching repositories. `Admin` includes this
    /// role only if `Admin` is granted on all repositories (`*`).
    Owner,
    /// May administer the registry, if the role is granted on all repositories (`*`).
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

    /// Returns the lowest role that allows `action`. The name of a role is accepted as an action too.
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
    /// The user, robot or group that receives the role.
    pub subject: Subject,
    /// The role that is granted.
    pub role: Role,
    /// The repositories on which the role is granted.
    pub repositories: RepositoryPattern,
}

impl Rule {
    /// Parses a grant from the three arguments of `clusterctl grant add`.
    pub fn parse(subject: &str, role: &str, repositories: &str) -> Result<Rule, Invalid> {
        Ok(Rule {
            subject: Subject::parse(subject)?,
            role: role.parse()?,
            repositories: repositories.parse()?,
        })
    }

    /// Returns an error if this grant would give the `owner` or `admin` role to anonymous users.
    pub fn check_new(&self) -> Result<(), Invalid> {
        if self.subject == Subject::Anonymous && self.role >= Role::Owner {
            return Err(Invalid(format!("anonymous cannot be an {}", self.role)));
        }
        Ok(())
    }

    /// Parses a stored grant.
    pub fn of(grant: &pb::Grant) -> Result<Rule, Invalid> {
        Rule::parse(&grant.subject, &grant.role, &grant.repositories)
    }

    /// Returns true if this grant gives its subject owner rights on the matching repositories.
    pub fn owns(&self) -> bool {
        self.role == Role::Owner || (self.role == Role::Admin && self.repositories.matches_all())
    }

    /// Returns the key under which this grant is stored.
    pub fn name(&self) -> String {
        format!(
            "{}{}:{}",
            self.subject.prefix(),
            self.role,
            self.repositories.as_str()
        )
    }

    /// Converts this rule to the protobuf message that is stored.
    pub fn grant(&self) -> pb::Grant {
        pb::Grant {
            subject: self.subject.to_string(),
            role: self.role.to_string(),
            repositories: self.repositories.as_str().to_owned(),
            by_owner: false,
        }
    }
}

/// The grants of one caller. They are indexed by the literal prefix of their repository patterns, so that access checks
/// stay fast with many grants.
#[derive(Debug, Default)]
pub struct Permissions {
    by_prefix: HashMap<String, Vec<Rule>>,
    prefix_lengths: BTreeSet<usize>,
    /// All subjects whose grants apply: the caller, their groups, `anonymous` and, after a login, `authenticated`.
    pub(crate) subjects: BTreeSet<Subject>,
    is_auditor: bool,
    pub(crate) scan_guard: ScanGuard,
}

impl Permissions {
    /// Loads all grants that apply to `subject`. These are the grants to the subject itself, to its local groups, to
    /// the groups in `more_groups`, and to everybody.
    pub fn load(
        view: &dyn MetadataView,
        subject: &Subject,
        more_groups: &[Name],
    ) -> Result<Permissions, ViewError> {
        Permissions::load_with(view, (subject, more_groups), ScanGuard::load(view)?)
    }

    /// Loads the patterns that belong to somebody: those on which any subject may push, other than `*`.
    pub fn of_pushers(view: &dyn MetadataView) -> Result<Permissions, ViewError> {
        let rules = resource::select::<Grants, _>(view, None, usize::MAX, |grant| {
            let rule = Rule::of(&grant.body).ok()?;
            (rule.role >= Role::Create && !rule.repositories.matches_all()).then_some(rule)
        })?;
        let mut permissions = Permissions::default();
        rules.into_iter().for_each(|rule| permissions.add(rule));
        Ok(permissions)
    }

    pub(crate) fn load_with(
        view: &dyn MetadataView,
        (subject, more_groups): (&Subject, &[Name]),
        scan_guard: ScanGuard,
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
        let mut permissions = Permissions {
            scan_guard,
            ..Permissions::default()
        };
        for subject in &subjects {
            for stored in Grants::of(view, subject)? {
                permissions.is_auditor |= stored.body.role == AUDITOR;
                // Skip a grant that cannot be parsed, such as one with a role that a newer version introduced.
                if let Ok(rule) = Rule::of(&stored.body) {
                    permissions.grant(rule, stored.body.by_owner);
                }
            }
        }
        Ok(Permissions {
            subjects,
            ..permissions
        })
    }

    /// Adds a grant that an administrator or an owner has made.
    pub(crate) fn grant(&mut self, rule: Rule, by_owner: bool) {
        if !by_owner {
            self.scan_guard.note(&rule);
        }
        self.add(rule);
    }

    pub(crate) fn add(&mut self, rule: Rule) {
        let prefix = rule.repositories.prefix().to_owned();
        self.prefix_lengths.insert(prefix.len());
        self.by_prefix.entry(prefix).or_default().push(rule);
    }

    /// Returns the grant that gives the caller the highest role on `repository`.
    pub fn best(&self, repository: &RepositoryName) -> Option<&Rule> {
        self.covering(repository.as_str())
            .max_by_key(|rule| rule.role)
    }

    /// Returns the grants that apply to every repository that `pattern` matches. `pattern` may be a plain repository
    /// name.
    pub fn covering(&self, pattern: &str) -> impl Iterator<Item = &Rule> {
        let lengths = self.prefix_lengths.iter();
        let prefixes = lengths.map_while(|length| pattern.get(..*length));
        prefixes
            .filter_map(|prefix| self.by_prefix.get(prefix))
            .flatten()
            .filter(|rule| rule.repositories.contains(pattern))
    }

    /// Returns true if `subject` names the caller or a group that includes the caller.
    pub fn is(&self, subject: &str) -> bool {
        Subject::parse(subject).is_ok_and(|subject| self.subjects.contains(&subject))
    }

    /// Returns true if the caller has the role [`AUDITOR`].
    pub fn is_auditor(&self) -> bool {
        self.is_auditor
    }

    /// Returns the caller's highest role on `repository`.
    pub fn role(&self, repository: &RepositoryName) -> Option<Role> {
        let best = self.best(repository)?;
        Some(best.role.min(self.scan_guard.ceiling(repository)))
    }

    /// Returns the highest role that the caller was granted on all repositories (`*`).
    pub fn global_role(&self) -> Option<Role> {
        let rules = self.by_prefix.get("")?.iter();
        let global = rules.filter(|rule| rule.repositories.matches_all());
        global.map(|rule| rule.role).max()
    }

    /// Returns all grants that apply to the caller.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.by_prefix.values().flatten()
    }
}
