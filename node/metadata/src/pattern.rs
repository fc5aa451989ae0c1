//! Patterns of repository names, by which an operator says what holds for which repositories.

use oci::{RepositoryName, glob_matches};

/// A repository name in which `*` stands for any characters, `/` included, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepositoryPattern(Box<str>);

/// Longer patterns than the longest name with a star between all its characters match nothing more.
const LONGEST: usize = 512;

impl RepositoryPattern {
    /// `None` when no name could match: a character that names do not have, or nothing at all.
    pub fn parse(text: &str) -> Option<RepositoryPattern> {
        let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "*/._-".contains(c);
        let is_pattern = !text.is_empty() && text.len() <= LONGEST && text.chars().all(allowed);
        is_pattern.then(|| RepositoryPattern(text.into()))
    }

    /// As it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the whole name matches.
    pub fn matches(&self, name: &RepositoryName) -> bool {
        glob_matches(&self.0, name.as_str())
    }

    /// Whether every name matches.
    pub fn matches_all(&self) -> bool {
        self.0.bytes().all(|byte| byte == b'*')
    }

    /// What every matching name starts with.
    pub fn prefix(&self) -> &str {
        self.0.split('*').next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        RepositoryPattern::parse(pattern)
            .unwrap()
            .matches(&RepositoryName::parse(name).unwrap())
    }

    #[test]
    fn stars_stand_for_anything() {
        for (pattern, name) in [
            ("*", "a/b"),
            ("ci/*", "ci/a"),
            ("ci/*", "ci/a/b"),
            ("*/cache", "team/app/cache"),
            ("a*b*c", "a-b-b-c"),
            ("a**c", "ac"),
            ("team/app", "team/app"),
            ("*a*", "banana"),
            ("ab*ba", "abba"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn a_name_must_match_as_a_whole() {
        for (pattern, name) in [
            ("ci/*", "xci/a"),
            ("ci/*", "ci"),
            ("team/app", "team/app2"),
            ("team/app", "team/ap"),
            ("a*b*c", "a-c-b"),
            ("ab*ba", "aba"),
        ] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn what_no_name_can_match_is_no_pattern() {
        for text in ["", "Team/*", "a b", "a?", "ä"] {
            assert_eq!(RepositoryPattern::parse(text), None, "{text:?}");
        }
    }
}
