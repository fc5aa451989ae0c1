//! Parses image references such as `docker.io/library/nginx:1.27`.

use oci::{RepositoryName, Tag};

/// Returns the repository and tag of `[HOST/]NAME[:TAG][@DIGEST]`. Strips the host, and Docker Hub's `library/` prefix.
pub(super) fn parse(reference: &str) -> Result<(RepositoryName, Option<Tag>), oci::ParseError> {
    let named = reference
        .split_once('@')
        .map_or(reference, |(named, _)| named);
    let (name, tag) = match named.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(Tag::parse(tag)?)),
        _ => (named, None),
    };
    let name = match name.split_once('/') {
        Some(("docker.io" | "index.docker.io", rest)) => {
            rest.strip_prefix("library/").unwrap_or(rest)
        }
        Some((host, rest)) if host == "localhost" || host.contains(['.', ':']) => rest,
        _ => name,
    };
    Ok((RepositoryName::parse(name)?, tag))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_host_is_not_part_of_the_repository() {
        for (reference, name, tag) in [
            ("alpine:3", "alpine", Some("3")),
            ("docker.io/library/alpine:3", "alpine", Some("3")),
            ("localhost/team/app:v1@sha256:00", "team/app", Some("v1")),
            ("registry:5000/library/app", "library/app", None),
            ("team/app", "team/app", None),
        ] {
            let (found, found_tag) = super::parse(reference).unwrap();
            assert_eq!(
                (found.as_str(), found_tag.as_ref().map(oci::Tag::as_str)),
                (name, tag)
            );
        }
        assert!(super::parse("Team/App:v1").is_err());
    }
}
