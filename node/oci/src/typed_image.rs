//! Splits the image names that people type or paste into commands, filters and search boxes.
//!
//! Unlike [`crate::ImageName`], the parts are not validated, because they may be patterns or fragments of a name.

use std::fmt;

use crate::{Algorithm, Digest};

const SCHEMES: [&str; 5] = ["oci", "docker", "docker-pullable", "https", "http"];
/// The number of hexadecimal digits that Docker shows of a digest. Fewer digits could match several digests by chance.
const PREFIX_MIN_DIGITS: usize = 12;

/// Text of the form `[HOST/]REPOSITORY[:TAG][@DIGEST]`, or a digest alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TypedImage {
    /// The first path component in lower case, if it looks like a host name. It may also be part of a repository's name.
    pub host: Option<String>,
    /// The repository name or pattern without `host`, in lower case. Empty if the text is only a digest or a tag.
    pub repository: String,
    /// The tag or tag pattern. Its letter case is kept, because tags are case-sensitive.
    pub tag: Option<String>,
    /// The digest or its first digits, in lower case.
    pub digest: Option<String>,
}

/// Removes a command such as `docker pull` and a scheme such as `docker://` from the start of pasted text.
fn without_wrapping(text: &str) -> &str {
    let words = Vec::from_iter(text.split_whitespace());
    let name = match words[..] {
        [_, "pull" | "push", name] => name,
        _ => text.trim(),
    };
    let is_known = |scheme: &str| SCHEMES.iter().any(|one| one.eq_ignore_ascii_case(scheme));
    match name.split_once("://") {
        Some((scheme, rest)) if is_known(scheme) => rest,
        _ => name,
    }
}

fn is_host_like(component: &str) -> bool {
    let has_host_syntax =
        component.contains(['.', ':']) || component.eq_ignore_ascii_case("localhost");
    has_host_syntax && !component.contains('*')
}

fn names_algorithm(text: &str) -> bool {
    let start = text.get(..7).unwrap_or_default();
    ["sha256:", "sha512:"]
        .iter()
        .any(|name| name.eq_ignore_ascii_case(start))
}

impl TypedImage {
    /// Splits `text` into its parts.
    pub fn parse(text: &str) -> TypedImage {
        let text = without_wrapping(text);
        let (named, mut digest) = match text.split_once('@') {
            Some((named, digest)) => (named, Some(digest)),
            None if names_algorithm(text) && !text.contains('/') => ("", Some(text)),
            None => (text, None),
        };
        let (host, path) = match named.split_once('/') {
            Some((first, path)) if is_host_like(first) => (Some(first), path),
            _ => (None, named),
        };
        let (repository, mut tag) = match path.split_once(':') {
            Some((repository, tag)) => (repository, Some(tag)),
            None => (path, None),
        };
        // People often write `app:sha256:…` for `app@sha256:…`.
        if digest.is_none() && tag.is_some_and(names_algorithm) {
            digest = tag.take();
        }
        TypedImage {
            host: host.map(str::to_ascii_lowercase),
            repository: repository.to_ascii_lowercase(),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_ascii_lowercase),
        }
    }

    /// Returns the repository name or pattern, with the host as its first component.
    pub fn name(&self) -> String {
        match &self.host {
            Some(host) => format!("{host}/{}", self.repository),
            None => self.repository.clone(),
        }
    }
}

impl fmt::Display for TypedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        f.write_str(&name)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        match &self.digest {
            Some(digest) if name.is_empty() && self.tag.is_none() => f.write_str(digest),
            Some(digest) => write!(f, "@{digest}"),
            None => Ok(()),
        }
    }
}

/// A digest, or at least its first 12 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestPrefix {
    /// The lowest digest that starts with this prefix.
    first: Digest,
    digits: usize,
}

impl DigestPrefix {
    /// Parses a digest prefix, with or without an algorithm such as `sha256:` in front. The default algorithm is
    /// SHA-256.
    pub fn parse(text: &str) -> Option<DigestPrefix> {
        let text = text.to_ascii_lowercase();
        let (algorithm, hex) = match text.split_once(':') {
            Some(("sha512", hex)) => (Algorithm::Sha512, hex),
            Some(("sha256", hex)) => (Algorithm::Sha256, hex),
            _ => (Algorithm::Sha256, text.as_str()),
        };
        let width = algorithm.digest_bytes() * 2;
        let first = Digest::parse(&format!("{}:{hex:0<width$}", algorithm.as_str())).ok()?;
        (hex.len() >= PREFIX_MIN_DIGITS).then_some(DigestPrefix {
            first,
            digits: hex.len(),
        })
    }

    /// Returns the digest if all of its digits were given.
    pub fn whole(&self) -> Option<Digest> {
        (self.digits == self.first.as_bytes().len() * 2).then_some(self.first)
    }

    /// Returns true if `digest` starts with these digits.
    pub fn matches(&self, digest: &Digest) -> bool {
        digest.algorithm() == self.first.algorithm()
            && digest.hex()[..self.digits] == self.first.hex()[..self.digits]
    }

    /// Returns the key prefix of the matching digests. The result of [`Digest::to_key`] starts with these bytes for
    /// every digest that matches.
    pub fn key(&self) -> Vec<u8> {
        let mut key = self.first.to_key();
        key.truncate(1 + self.digits / 2);
        key
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pasted_names_are_split_into_their_parts() {
        for (text, host, shown) in [
            (" Shop/API:V1 ", None, "shop/api:V1"),
            ("shop/*:pr-*", None, "shop/*:pr-*"),
            ("*.test/a", None, "*.test/a"),
            ("SHA256:AB", None, "sha256:ab"),
            ("app:sha256:ab", None, "app@sha256:ab"),
            (":v1", None, ":v1"),
            ("R.test:5000/a:v1", Some("r.test:5000"), "r.test:5000/a:v1"),
            ("docker pull [::1]:5/a", Some("[::1]:5"), "[::1]:5/a"),
            (
                "oci://localhost/a:1@b",
                Some("localhost"),
                "localhost/a:1@b",
            ),
        ] {
            let image = TypedImage::parse(text);
            assert_eq!((image.host.as_deref(), &*image.to_string()), (host, shown));
        }
    }

    #[test]
    fn a_prefix_needs_twelve_digits() {
        let digest = Digest::of(Algorithm::Sha256, b"image");
        let (hex, text) = (digest.hex(), digest.to_string());
        for typed in [&hex[..12], &hex[..13], &text[..19], &text.to_uppercase()] {
            let prefix = DigestPrefix::parse(typed).unwrap();
            assert!(prefix.matches(&digest) && digest.to_key().starts_with(&prefix.key()));
            assert!(!prefix.matches(&Digest::of(Algorithm::Sha256, b"other")));
            assert_eq!(prefix.whole().is_some(), typed.len() == text.len());
        }
        for typed in [&hex[..11], "pr-123456789012", &format!("{hex}0"), "md5:"] {
            assert_eq!(DigestPrefix::parse(typed), None, "{typed}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(96), ..ProptestConfig::default() })]

        #[test]
        fn a_name_reads_back_the_same(text in "([a-cA.:]{1,6}/)?[a-cA*][a-cA*/]{0,5}(:[a-cV*]{0,3})?(@[a-f]{1,3})?") {
            let image = TypedImage::parse(&text);
            prop_assert_eq!(image.to_string().to_lowercase(), text.to_lowercase());
            prop_assert_eq!(TypedImage::parse(&image.to_string()), image);
        }

        #[test]
        fn any_text_is_accepted(text in "(sha256:)?\\PC{0,70}") {
            prop_assert!(TypedImage::parse(&text).to_string().len() <= text.len());
            prop_assert!(DigestPrefix::parse(&text).is_none_or(|prefix| prefix.key().len() > 6));
        }
    }
}
