//! Patterns of repository names, by which an operator says what holds for which repositories.

use oci::{RepositoryName, glob_matches};

use crate::resource::Invalid;

/// A repository name in which `*` stands for any characters, `/` included, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepositoryPattern(Box<str>);

/// Longer patterns than the longest name with a star between all its characters match nothing more.
const LONGEST: usize = 512;

impl std::str::FromStr for RepositoryPattern {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<RepositoryPattern, Invalid> {
        RepositoryPattern::parse(text).ok_or_else(|| {
            Invalid(format!("invalid repository pattern {text:?}: use a lower-case name, with * for any characters"))
        })
    }
}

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

    /// Whether every name that the pattern `other` matches also matches this one.
    ///
    /// `other` is matched as text. Only a star here can consume a star there, so it also consumes whatever that stands for.
    pub fn contains(&self, other: &str) -> bool {
        glob_matches(&self.0, other)
    }

    /// Whether some text matches both this and the pattern `other`.
    pub fn overlaps(&self, other: &str) -> bool {
        oci::globs_overlap(&self.0, other)
    }

    /// What every matching name starts with.
    pub fn prefix(&self) -> &str {
        self.0.split('*').next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        RepositoryPattern::parse(pattern)
            .unwrap()
            .matches(&RepositoryName::parse(name).unwrap())
    }

    /// Every text of up to 6 characters. No pattern below has `z`.
    fn texts() -> Vec<String> {
        let longer = |texts: &Vec<String>| {
            Some(
                texts
                    .iter()
                    .flat_map(|text| ["a", "/", "z"].map(|end| format!("{text}{end}")))
                    .collect(),
            )
        };
        std::iter::successors(Some(vec![String::new()]), longer)
            .take(7)
            .flatten()
            .collect()
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(36), ..Config::default() })]

        #[test]
        fn containment_and_overlap_agree_with_the_names(outer in "[a/*]{1,4}", inner in "[a/*]{1,4}") {
            let (pattern, mut names) = (RepositoryPattern::parse(&outer).unwrap(), texts());
            names.retain(|name| glob_matches(&inner, name));
            assert_eq!(pattern.contains(&inner), names.iter().all(|name| glob_matches(&outer, name)));
            assert_eq!(pattern.overlaps(&inner), names.iter().any(|name| glob_matches(&outer, name)));
        }

        #[test]
        fn narrowing_stays_within(outer in "[ab/*]{1,12}", narrower in "[ab/*]{0,5}", name in "[abz/]{0,5}") {
            let inner = outer.replacen('*', &narrower, 1);
            assert!(RepositoryPattern::parse(&outer).unwrap().contains(&inner));
            assert!(glob_matches(&outer, &inner.replace('*', &name)));
        }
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
