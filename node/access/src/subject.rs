//! Names of users, robots and groups.

use std::fmt;

use metadata::resource::Invalid;

use crate::personal;

const NAME_MAX_BYTES: usize = 128;
const ACCOUNT: &str = "._-@+$";
/// The punctuation allowed in user names. These are the characters that Entra ID and Active Directory allow, except for
/// braces and the backtick. The backslash permits `DOMAIN\user`.
const USER: &str = "._-@+$'!#^~&%()\\ ";
/// The punctuation allowed in group names, which may be full LDAP DNs.
const GROUP: &str = "._-@+$'!#^~&%()\\ /:,=;[]";

/// The name of a user, robot or group. It is stored in lower case, because LDAP ignores case and two spellings must not
/// become two accounts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Name(String);

impl Name {
    /// Parses the name of a local user or a robot.
    pub fn account(text: &str) -> Result<Name, Invalid> {
        Name::parse(text, ACCOUNT)
    }

    /// Parses a user name from any login source.
    pub fn user(text: &str) -> Result<Name, Invalid> {
        // LDAP treats consecutive spaces as a single space, so allowing them would give one account many names.
        if text.contains("  ") {
            return Err(Invalid(
                "invalid name: it has two spaces in a row".to_owned(),
            ));
        }
        Name::parse(text, USER)
    }

    /// Parses a group name. Spaces and colons are allowed, because LDAP and OIDC groups often contain them.
    pub fn group(text: &str) -> Result<Name, Invalid> {
        Name::parse(text, GROUP)
    }

    // The error does not quote `text`, because the user may have typed a password into the name field.
    fn parse(text: &str, punctuation: &str) -> Result<Name, Invalid> {
        let name = text.to_lowercase();
        let is_allowed = |c: char| {
            is_plain_case(c)
                && c.to_lowercase()
                    .all(|c| c.is_alphanumeric() || punctuation.contains(c))
        };
        let refused = text.chars().find(|c| !is_allowed(*c));
        let is_valid = (1..=NAME_MAX_BYTES).contains(&name.len())
            && refused.is_none()
            && name.trim() == name
            && !name.starts_with(personal::PREFIX);
        is_valid.then_some(Name(name)).ok_or_else(|| {
            // Report a rejected non-ASCII character by its code point, because it may look like an ordinary letter.
            let named = refused
                .filter(|c| !c.is_ascii())
                .map(|c| format!("; U+{:04X} is not allowed", u32::from(c)));
            let spaces = if punctuation.contains(' ') { ", spaces" } else { "" };
            Invalid(format!(
                "invalid name: use 1 to {NAME_MAX_BYTES} letters, digits{spaces} and {}, not starting with {}{}",
                punctuation.replace(' ', ""),
                personal::PREFIX,
                named.unwrap_or_default()
            ))
        })
    }

    /// Returns the name quoted for use as a shell argument.
    pub fn quoted(&self) -> String {
        input::shell_word(&self.0)
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns false if the lower-case form of `c` belongs to a different character. For example, the Kelvin sign
/// lowercases to the ordinary letter `k`. A name with such a character would receive another user's grants.
fn is_plain_case(c: char) -> bool {
    c.to_lowercase().eq([c]) || c.to_lowercase().flat_map(char::to_uppercase).eq([c])
}

/// The user, robot or group of callers to which a grant applies.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Subject {
    /// Everybody, logged in or not.
    Anonymous,
    /// Every user and robot.
    Authenticated,
    /// A person, from any login source.
    User(Name),
    /// A service account for automation, such as a CI job.
    Robot(Name),
    /// A local or LDAP group.
    Group(Name),
}

impl Subject {
    /// Parses a subject from the text that its `Display` implementation produces.
    pub fn parse(text: &str) -> Result<Subject, Invalid> {
        let (kind, name) = text.split_once(':').unzip();
        match (kind.unwrap_or(text).to_lowercase().as_str(), name) {
            ("anonymous", None) => Ok(Subject::Anonymous),
            ("authenticated", None) => Ok(Subject::Authenticated),
            ("user", Some(name)) => Name::user(name).map(Subject::User),
            ("robot", Some(name)) => Name::account(name).map(Subject::Robot),
            ("group", Some(name)) => Name::group(name).map(Subject::Group),
            _ => Err(Invalid(format!(
                "invalid subject {text:?}: use user:NAME, robot:NAME, group:NAME, authenticated or anonymous"
            ))),
        }
    }

    /// Parses `user:NAME` or `robot:NAME`. A name without a prefix is treated as a user.
    pub fn account(text: &str) -> Result<Subject, Invalid> {
        if !text.contains(':') {
            return Name::user(text).map(Subject::User);
        }
        match Subject::parse(text)? {
            account @ (Subject::User(_) | Subject::Robot(_)) => Ok(account),
            other => Err(Invalid(format!("{other} is not a user or robot"))),
        }
    }

    /// Returns the key prefix of this subject's grants and memberships. Note that the prefix of `group:a` also matches
    /// the keys of `group:a:b`.
    pub fn prefix(&self) -> String {
        format!("{self}:")
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Anonymous => f.write_str("anonymous"),
            Subject::Authenticated => f.write_str("authenticated"),
            Subject::User(name) => write!(f, "user:{name}"),
            Subject::Robot(name) => write!(f, "robot:{name}"),
            Subject::Group(name) => write!(f, "group:{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directorys_names_are_subjects() {
        for text in [
            "user:a.o'test@example.com",
            "user:ann_example.com#ext#@t.onmicrosoft.com",
            "user:corp\\ann smith",
            "group:cn=r&d\\, #2,ou=groups",
            "group:a:b",
            "group:r&d (eu)",
            "user:jörg$",
            "anonymous",
        ] {
            assert_eq!(Subject::parse(text).unwrap().to_string(), text);
        }
        for text in [
            "user:{dn}",
            "user:a  b",
            "user:a:b",
            "user:a=b",
            "group:*",
            "robot:o'b",
        ] {
            assert!(Subject::parse(text).is_err(), "{text}");
        }
        assert_eq!(Name::user("O'B #1").unwrap().quoted(), r"'o'\''b #1'");
    }

    #[test]
    fn only_the_two_cases_of_a_letter_give_one_name() {
        let mut spellings = std::collections::HashMap::<Name, usize>::new();
        for name in (char::MIN..=char::MAX).flat_map(|c| Name::account(&c.to_string())) {
            *spellings.entry(name).or_default() += 1;
        }
        assert_eq!(spellings.values().max(), Some(&2));
        assert_eq!(Name::account("JÖRG").unwrap().as_str(), "jörg");
        assert!(Name::account("İlker").unwrap_err().0.contains("U+0130"));
        assert!(Name::account("mar\u{212a}").is_err() && Name::group("\u{212b}").is_err());
    }
}
