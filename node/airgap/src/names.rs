//! Selects the repositories and tags to export, and renames repositories on import.

use oci::{Digest, RepositoryName, Tag, glob_matches};
use serde::{Deserialize, Serialize};

use crate::{FormatError, malformed};

const PATTERNS_MAX: usize = 100;

/// Selects the repositories and tags of a snapshot, by patterns in which `*` matches any characters. An empty list of
/// patterns matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Selection {
    /// The patterns for repository names.
    pub repositories: Vec<String>,
    /// The patterns for tags. If there are none, all tags and all untagged manifests are selected.
    pub tags: Vec<String>,
    /// The name of an image set to export instead of using patterns, or empty. Requires snapshot format 3.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub imageset: String,
}

impl Selection {
    /// Fails if a pattern or the image set's name is invalid, if there are too many patterns, or if patterns are
    /// combined with an image set.
    pub fn validate(&self) -> Result<(), FormatError> {
        let is_name =
            self.imageset.len() <= 256 && self.imageset.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_name
            || !(self.imageset.is_empty() || (self.repositories.is_empty() && self.tags.is_empty()))
        {
            return Err(malformed(
                "selection",
                "either an image set is combined with repository or tag patterns, which is not allowed, or the \
                 set's name is invalid \
                 (use at most 256 ASCII characters without spaces)",
            ));
        }
        for (patterns, is_repository) in [(&self.repositories, true), (&self.tags, false)] {
            let allowed = |c: char| match c {
                'A'..='Z' => !is_repository,
                '/' => is_repository,
                c => c.is_ascii_alphanumeric() || "*._-".contains(c),
            };
            let is_wrong = |pattern: &&String| {
                !(1..=512).contains(&pattern.len()) || !pattern.chars().all(allowed)
            };
            if let Some(pattern) = patterns.iter().find(is_wrong) {
                return Err(malformed(
                    "pattern",
                    format!(
                        "{pattern}: no repository or tag can match this pattern; use a name, with * for \
                         any characters"
                    ),
                ));
            }
            if patterns.len() > PATTERNS_MAX {
                return Err(malformed(
                    "selection",
                    format!("more than {PATTERNS_MAX} patterns"),
                ));
            }
        }
        Ok(())
    }

    /// Returns true if the repository is selected.
    pub fn has_repository(&self, name: &RepositoryName) -> bool {
        any_matches(&self.repositories, name.as_str())
    }

    /// Returns true if the tag patterns match `tag`. Always returns false for an image set, which lists its tags
    /// explicitly.
    pub fn has_tag(&self, tag: &Tag) -> bool {
        self.imageset.is_empty() && any_matches(&self.tags, tag.as_str())
    }
}

fn any_matches(patterns: &[String], text: &str) -> bool {
    patterns.is_empty() || patterns.iter().any(|pattern| glob_matches(pattern, text))
}

/// Returns the digest of the manifest that a cosign tag or referrers fallback tag refers to, or `None` for any other
/// tag.
pub fn attached_to(tag: &Tag) -> Option<Digest> {
    tag.attachment().map(|(subject, _)| subject)
}

/// Renames repositories by whole leading path components. The longest prefix wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixMap(Vec<(String, String)>);

impl PrefixMap {
    /// Reads `FROM=TO` pairs, in which either side may be empty.
    pub fn parse(pairs: &[String]) -> Result<PrefixMap, FormatError> {
        let side = |text: &str| {
            let text = text.trim_end_matches('*').trim_matches('/');
            (text.is_empty() || RepositoryName::parse(text).is_ok()).then(|| text.to_owned())
        };
        let pair = |text: &String| {
            let sides = text
                .split_once('=')
                .and_then(|(from, to)| side(from).zip(side(to)));
            sides.ok_or_else(|| {
                malformed(
                    "--map",
                    format!("{text}: use FROM=TO, such as prod=hq/prod"),
                )
            })
        };
        let mut pairs = pairs.iter().map(pair).collect::<Result<Vec<_>, _>>()?;
        pairs.sort();
        if pairs.len() > PATTERNS_MAX || !pairs.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(malformed(
                "--map",
                format!(
                    "the same prefix is mapped twice, or there are too many mappings; give at \
                     most {PATTERNS_MAX} different prefixes"
                ),
            ));
        }
        Ok(PrefixMap(pairs))
    }

    /// Returns the mappings as normalised `FROM=TO` strings, sorted by `FROM`.
    pub fn to_strings(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|(from, to)| format!("{from}={to}"))
            .collect()
    }

    /// Returns `name` with its longest matching prefix replaced, or unchanged if no prefix matches. Fails if the result
    /// is not a valid repository name.
    pub fn apply(&self, name: &RepositoryName) -> Result<RepositoryName, FormatError> {
        // The prefixes are sorted, so the last one that matches is the longest.
        match self
            .0
            .iter()
            .rev()
            .find_map(|(from, to)| replaced(name.as_str(), from, to))
        {
            Some(text) => RepositoryName::parse(&text).map_err(|error| {
                malformed(
                    "--map",
                    format!("{name} would be renamed to an invalid repository name: {error}"),
                )
            }),
            None => Ok(name.clone()),
        }
    }

    /// Returns all names that [`PrefixMap::apply`] turns into `name`.
    pub fn origins(&self, name: &RepositoryName) -> Vec<RepositoryName> {
        let candidates = self
            .0
            .iter()
            .filter_map(|(from, to)| replaced(name.as_str(), to, from));
        let candidates = candidates
            .flat_map(|text| RepositoryName::parse(&text))
            .chain([name.clone()]);
        candidates
            .filter(|origin| self.apply(origin).as_ref() == Ok(name))
            .collect()
    }
}

fn replaced(name: &str, from: &str, to: &str) -> Option<String> {
    let rest = name
        .strip_prefix(from)
        .filter(|rest| from.is_empty() || rest.is_empty() || rest.starts_with('/'))?;
    Some(
        format!("{to}/{}", rest.trim_start_matches('/'))
            .trim_matches('/')
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(text: &str) -> RepositoryName {
        RepositoryName::parse(text).unwrap()
    }

    #[test]
    fn the_longest_prefix_of_whole_components_is_renamed() {
        let map =
            PrefixMap::parse(&["prod/*=hq/*", "prod/db/=", "=other"].map(str::to_owned)).unwrap();
        for (from, to) in [
            ("prod/app", "hq/app"),
            ("prod", "hq"),
            ("prod/db/pg", "pg"),
            ("production", "other/production"),
        ] {
            assert_eq!(map.apply(&name(from)), Ok(name(to)));
        }
        assert!(map.apply(&name("prod/db")).is_err());
        for wrong in [vec!["prod"], vec!["A=b"], vec!["a=b", "a/=c"]] {
            assert!(
                PrefixMap::parse(&Vec::from_iter(wrong.into_iter().map(str::to_owned))).is_err()
            );
        }
    }

    proptest! {
        #[test]
        fn a_name_is_among_the_origins_of_its_new_name(
            pairs in proptest::collection::vec("([ab](/[ab])?)?=([ab](/[ab])?)?", 0..4),
            text in "[ab]{1,2}(/[ab]){0,2}",
        ) {
            if let Ok(map) = PrefixMap::parse(&pairs) && let Ok(renamed) = map.apply(&name(&text)) {
                prop_assert!(map.origins(&renamed).contains(&name(&text)));
            }
        }
    }
}
