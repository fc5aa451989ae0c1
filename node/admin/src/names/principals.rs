//! Converts a name that somebody has typed to a user, robot or group, and matches principals against a filter.

use std::collections::BTreeSet;

use access::Subject;
use access::kinds::{Grants, Memberships, Robots, Users};
use input::counted;
use metadata::resource;
use oci::glob_matches;
use proto::admin::NameReading;

use super::nearest::Nearest;
use super::{Reader, reading};
use crate::Result;

/// The maximum number of members to which a group in a filter is expanded.
const MEMBERS_MAX: usize = 100;

/// Returns true if `principal` matches `filter`, which is a comma-separated list of patterns. Letter case is ignored, and
/// a pattern may leave out the kind, as in `ann` for `user:ann`. An empty filter matches every principal.
pub(crate) fn is_actor(filter: &str, principal: &str) -> bool {
    if filter.is_empty() {
        return true;
    }
    let (filter, principal) = (filter.to_lowercase(), principal.to_lowercase());
    let bare = principal.split_once(':').map(|(_, name)| name);
    let mut patterns = filter.split(',').map(str::trim).chain([filter.as_str()]);
    patterns.any(|pattern| {
        glob_matches(pattern, &principal) || bare.is_some_and(|name| glob_matches(pattern, name))
    })
}

impl Reader<'_> {
    /// Returns the users, robots and groups that the caller can see in accounts, groups and grants.
    fn known_subjects(&self) -> Result<BTreeSet<String>> {
        let mut known = BTreeSet::new();
        let Ok(authority) = self.caller.visibility() else {
            return Ok(known);
        };
        let grants = authority.list::<Grants>(self.view, None, usize::MAX)?;
        known.extend(grants.into_iter().map(|grant| grant.body.subject));
        let robots = authority.list::<Robots>(self.view, None, usize::MAX)?;
        known.extend(robots.iter().map(|robot| format!("robot:{}", robot.name)));
        if authority.is_admin() {
            let user = |user: resource::Stored<_>| Some(format!("user:{}", user.name));
            known.extend(resource::select::<Users, _>(
                self.view,
                None,
                usize::MAX,
                user,
            )?);
            for membership in resource::list::<Memberships>(self.view, "", None, usize::MAX)? {
                known.insert(format!("group:{}", membership.body.group));
                known.insert(membership.body.member);
            }
        }
        Ok(known)
    }

    /// Returns true if `text` is more likely to name a user, robot or group than a repository.
    pub(super) fn is_subject(&self, text: &str) -> Result<bool> {
        let text = text.trim();
        Ok(if Subject::parse(text).is_ok() {
            true
        } else if text.contains(['/', '*', ':']) {
            false
        } else {
            self.known_subjects()?.contains(&self.subject(text)?.name)
                // If no visible repository has this name, treat it as a subject. This does not apply to an auditor, who
                // may ask about repositories that they cannot list.
                || !(self.caller.is_auditor() || self.has_repository(&text.to_lowercase())?)
        })
    }

    /// Parses `text` as a subject. A name without a prefix such as `user:` means a user, unless a robot or group has
    /// that name and no known user has it.
    pub(super) fn subject(&self, text: &str) -> Result<NameReading> {
        let text = text.trim();
        if let Ok(subject) = Subject::parse(text) {
            return Ok(reading(subject, None));
        }
        let Ok(user) = Subject::parse(&format!("user:{text}")) else {
            return Ok(reading(text, None));
        };
        let known = self.known_subjects()?;
        let others = ["robot", "group"].map(|kind| format!("{kind}:{}", text.to_lowercase()));
        let Some(other) = others.iter().find(|other| known.contains(*other)) else {
            return Ok(reading(user, None));
        };
        // `known` lacks the local users if the caller is an owner, because owners cannot list users. So also look up
        // the user directly.
        if known.contains(&user.to_string()) || user.created(self.view)?.is_some() {
            let note = format!(
                "{text} is read as {user}; if you mean the robot or group of that name, write {other}"
            );
            return Ok(reading(user, Some(note)));
        }
        Ok(reading(other, Some(format!("{text} is read as {other}"))))
    }

    /// Replaces a group by its members, because events and requests record only the account.
    pub(super) fn actor(&self, text: &str) -> Result<NameReading> {
        let text = text.trim();
        let subject = self.subject(text)?.name;
        let is_visible = subject.starts_with("group:") && self.known_subjects()?.contains(&subject);
        let Some(group) = subject.strip_prefix("group:").filter(|_| is_visible) else {
            return Ok(reading(text, None));
        };
        let members = resource::select::<Memberships, _>(self.view, None, usize::MAX, |one| {
            (one.body.group == group).then_some(one.body.member)
        })?;
        let listed = &members[..members.len().min(MEMBERS_MAX)];
        let note = match members.len() {
            0 => format!(
                "{subject} has no local members, and the logs record only accounts; filter by a user or robot instead"
            ),
            all if all > MEMBERS_MAX => {
                format!(
                    "{subject} has {all} members, but the filter uses only the first {MEMBERS_MAX}"
                )
            }
            all => format!(
                "{subject} is read as its {}",
                counted(all, "current member")
            ),
        };
        let name = Some(listed.join(",")).filter(|name| !name.is_empty());
        Ok(reading(name.unwrap_or(subject), Some(note)))
    }

    /// Returns a similar principal if `text` matches none that the caller can see.
    pub(super) fn nearest_principal(&self, text: &str) -> Result<Option<String>> {
        let known = self.known_subjects()?;
        if known.iter().any(|subject| is_actor(text, subject)) {
            return Ok(None);
        }
        let bare = |subject: &str| {
            subject
                .split_once(':')
                .map_or(subject, |(_, name)| name)
                .to_lowercase()
        };
        let typed = bare(text);
        let nearest = Nearest::to(&typed);
        for subject in &known {
            nearest.offer(&bare(subject), || subject.clone());
        }
        Ok(nearest.suggestion())
    }
}
