//! Parses image references on the command line, given either as two arguments or as `REPOSITORY:TAG` or
//! `REPOSITORY@DIGEST`.
//!
//! This module only splits a reference. The node validates the name, tag and digest.

use crate::client::CommandError;

/// Returns the repository and the tag.
pub(crate) fn with_tag(first: &str, tag: Option<&str>) -> Result<(String, String), CommandError> {
    split(first, tag, ':', "TAG")
}

/// Returns the repository pattern and the tag pattern of a rule or search. If `tags` equals `default`, `repositories`
/// may have the form `REPOSITORIES:TAGS`, and is then split at the colon.
pub(crate) fn with_tag_pattern(
    repositories: String,
    tags: String,
    default: &str,
) -> (String, String) {
    with_tag(&repositories, None)
        .ok()
        .filter(|_| tags == default)
        .unwrap_or((repositories, tags))
}

/// Returns the repository and the digest.
pub(crate) fn with_digest(
    first: &str,
    digest: Option<&str>,
) -> Result<(String, String), CommandError> {
    split(first, digest, '@', "DIGEST")
}

fn split(
    first: &str,
    second: Option<&str>,
    separator: char,
    name: &str,
) -> Result<(String, String), CommandError> {
    if let Some(second) = second {
        return Ok((first.to_owned(), second.to_owned()));
    }
    // Reject input such as `app@sha256:abc` or `host:5000/app` when a tag is expected. Splitting at its colon would
    // give a wrong tag.
    let is_repository = |text: &str| !text.is_empty() && !text.contains([':', '@']);
    let is_suffix = |text: &str| !text.is_empty() && !text.contains(['/', '@']);
    match first.rsplit_once(separator) {
        Some((repository, suffix)) if is_repository(repository) && is_suffix(suffix) => {
            Ok((repository.to_owned(), suffix.to_owned()))
        }
        _ => Err(CommandError::Usage(format!(
            "invalid reference {first:?}: expected REPOSITORY{separator}{name} or REPOSITORY {name}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::Arguments;

    #[test]
    fn both_forms_name_the_same_image() {
        let tagged = ("a/b".to_owned(), "v1".to_owned());
        assert_eq!(with_tag("a/b:v1", None).unwrap(), tagged);
        assert_eq!(with_tag("a/b", Some("v1")).unwrap(), tagged);
        let pinned = ("a/b".to_owned(), "sha256:00".to_owned());
        assert_eq!(with_digest("a/b@sha256:00", None).unwrap(), pinned);
        assert_eq!(with_digest("a/b", Some("sha256:00")).unwrap(), pinned);
    }

    #[test]
    fn malformed_references_are_usage_errors() {
        for text in [
            "a",
            "a:",
            ":v1",
            "a@sha256:00",
            "host:5000/a",
            "host:5000/a:v1",
        ] {
            assert_eq!(with_tag(text, None).expect_err(text).exit_code(), 2);
        }
        for text in ["a", "a@", "@sha256:00", "a:v1", "a:v1@sha256:00"] {
            assert_eq!(with_digest(text, None).expect_err(text).exit_code(), 2);
        }
    }

    #[test]
    fn commands_accept_both_forms() {
        for line in [
            "clusterctl tag history a v1",
            "clusterctl tag history a:v1 --limit 1",
            "clusterctl tag restore a v1",
            "clusterctl tag restore a:v1 --revision 7",
            "clusterctl manifest restore a sha256:00",
            "clusterctl manifest restore a@sha256:00",
        ] {
            assert!(Arguments::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}
