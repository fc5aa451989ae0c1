//! Parses image references as users and Kubernetes write them, with or without a registry host.

use std::borrow::Cow;
use std::fmt;

use crate::{Digest, Reference, RepositoryName, Tag};

/// The default registry for image names that have no host.
pub const DOCKER_HUB: &str = "docker.io";
/// The other host names under which Docker Hub serves the same images.
pub const HUB_ALIASES: [&str; 3] = [
    "index.docker.io",
    "registry-1.docker.io",
    "registry.hub.docker.com",
];
const SCHEMES: [&str; 4] = ["oci", "docker", "docker-pullable", "https"];
const HOST_MAX_BYTES: usize = 253;

/// The error for a string that is not a valid image name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid image name: {problem}")]
pub struct ImageNameError {
    text: String,
    problem: String,
}

/// An image name of the form `[HOST/]REPOSITORY[:TAG][@DIGEST]`. If both a tag and a digest are given, the tag is
/// ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageName {
    /// The registry host in lower case, including its port unless that is 443.
    pub host: Option<String>,
    /// The name of the repository within the registry.
    pub repository: RepositoryName,
    /// The tag or digest. It defaults to the tag `latest`.
    pub reference: Reference,
}

/// Converts a host to the first component of a repository name, by replacing the colon before its port.
pub fn host_prefix(host: &str) -> String {
    host.replace(':', "_")
}

/// Returns true if `text` is a lower-case DNS name or an IPv4 address, with an optional port.
pub fn is_host(text: &str) -> bool {
    let (name, port) = text.split_once(':').unwrap_or((text, "1"));
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    text.len() <= HOST_MAX_BYTES
        && name.split('.').all(is_label)
        && port
            .parse::<u16>()
            .is_ok_and(|number| number.to_string() == port)
}

/// Returns the spelling of a registry's host that Argosy stores. The host is lowercased, `:443` is removed if the name
/// contains a dot, and Docker Hub's aliases become `docker.io`.
pub fn canonical_host(host: &str) -> Cow<'_, str> {
    let host = host
        .strip_suffix(":443")
        .filter(|name| name.contains('.'))
        .unwrap_or(host);
    if HUB_ALIASES.iter().any(|hub| hub.eq_ignore_ascii_case(host)) {
        Cow::Borrowed(DOCKER_HUB)
    } else if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(host.to_ascii_lowercase())
    } else {
        Cow::Borrowed(host)
    }
}

fn split_host(named: &str) -> (Option<String>, &str) {
    match named.split_once('/') {
        Some((first, path))
            if first.contains(['.', ':']) || first.eq_ignore_ascii_case("localhost") =>
        {
            (Some(canonical_host(first).into_owned()), path)
        }
        _ => (None, named),
    }
}

fn parse(text: &str) -> Result<ImageName, String> {
    let (scheme, rest) = text
        .split_once("://")
        .map_or((None, text), |(scheme, rest)| {
            (Some(scheme.to_ascii_lowercase()), rest)
        });
    if scheme
        .as_deref()
        .is_some_and(|scheme| !SCHEMES.contains(&scheme))
    {
        return Err(
            "the URL scheme is not supported; start with the registry, as in \
             docker.io/library/nginx"
                .to_owned(),
        );
    } else if text.contains(['$', '{']) {
        return Err(
            "the name has a variable; expand the variable first, for example with `helm template` \
             or `docker compose config`"
                .to_owned(),
        );
    } else if text.contains(char::is_whitespace) {
        return Err("the name contains whitespace; write one image on each line".to_owned());
    }
    let is_chart = scheme.as_deref() == Some("oci");
    let (named, digest) = rest
        .split_once('@')
        .map_or((rest, None), |(named, digest)| (named, Some(digest)));
    let (host, path) = split_host(named);
    if host.as_deref().is_some_and(|host| !is_host(host)) {
        return Err("the registry host is not a valid DNS name or IPv4 address".to_owned());
    }
    let (repository, tag) = path
        .split_once(':')
        .map_or((path, None), |(repository, tag)| (repository, Some(tag)));
    // Helm replaces `+` in a chart version with `_`, because a tag cannot contain `+`.
    let tag = tag.map(|tag| {
        Tag::parse(&if is_chart {
            tag.replace('+', "_")
        } else {
            tag.to_owned()
        })
    });
    let reference = match (digest, tag.transpose().map_err(|error| error.to_string())?) {
        (Some(digest), _) => {
            Reference::Digest(Digest::parse(digest).map_err(|error| error.to_string())?)
        }
        (None, Some(tag)) => Reference::Tag(tag),
        (None, None) if is_chart => {
            return Err("a chart needs its version, as in oci://HOST/CHART:1.2.3".to_owned());
        }
        (None, None) => Reference::parse("latest").map_err(|error| error.to_string())?,
    };
    let repository = RepositoryName::parse(repository).map_err(|error| error.to_string())?;
    Ok(ImageName {
        host,
        repository,
        reference,
    })
}

impl ImageName {
    /// Parses an image name, which may start with a scheme such as `oci://` or `docker://`.
    pub fn parse(text: &str) -> Result<ImageName, ImageNameError> {
        parse(text.trim()).map_err(|problem| ImageNameError {
            text: format!("{text:.200}"),
            problem,
        })
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.iter().try_for_each(|host| write!(f, "{host}/"))?;
        let separator = if self.reference.tag().is_some() {
            ':'
        } else {
            '@'
        };
        write!(f, "{}{separator}{}", self.repository, self.reference)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_are_read_as_people_write_them() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (text, name) in [
            ("nginx", "nginx:latest".to_owned()),
            (" team/app:V1 ", "team/app:V1".to_owned()),
            (
                "Index.Docker.IO/library/nginx:1.27",
                "docker.io/library/nginx:1.27".to_owned(),
            ),
            ("localhost:5000/app", "localhost:5000/app:latest".to_owned()),
            (
                "oci://ghcr.io:443/org/chart:1.2.3+build",
                "ghcr.io/org/chart:1.2.3_build".to_owned(),
            ),
            (
                &format!("docker-pullable://quay.io/a/b:v1@{digest}"),
                format!("quay.io/a/b@{digest}"),
            ),
        ] {
            assert_eq!(ImageName::parse(text).unwrap().to_string(), name);
        }
        for text in [
            "",
            "Nginx",
            "a b",
            "a:",
            "a@sha256:1",
            "oci://h.io/chart",
            "http://h.io/a",
            "h.io:x/a",
            "../a",
            "u@h.io/a",
            "a:${TAG}",
            "h.io/",
        ] {
            assert!(ImageName::parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(59), ..ProptestConfig::default() })]
        #[test]
        fn what_is_accepted_reads_back_the_same(text in "(oci://)?([a-cA.:-]{0,6}(:443|:50)?/){0,2}[a-c._]{0,4}(:[a-cV+.]{0,3})?|\\PC{0,20}") {
            if let Ok(name) = ImageName::parse(&text) {
                prop_assert_eq!(ImageName::parse(&name.to_string()), Ok(name));
            }
        }
    }
}
