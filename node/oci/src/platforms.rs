//! A choice among the platforms of an index.

use std::collections::BTreeSet;
use std::fmt;

use crate::{Descriptor, Digest, Manifest, Platform};

const SYSTEMS: &str = "aix android darwin dragonfly freebsd illumos ios js linux netbsd openbsd plan9 solaris wasi wasip1 wasip2 windows zos";
const ARCHITECTURES: &str =
    "386 amd64 arm arm64 loong64 mips mips64 mips64le mipsle ppc64 ppc64le riscv64 s390x wasm";
const PLATFORMS_MAX: usize = 32;
/// BuildKit lists an image's attestations beside it, with this annotation.
const ATTESTED: &str = "vnd.docker.reference.digest";

/// Why a list of platforms is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlatformError {
    /// Unknown names are refused, since a typing error would select nothing.
    #[error(
        "unknown platform {0:?}: use OS/ARCHITECTURE[/VARIANT], such as linux/amd64 or linux/arm/v7"
    )]
    Unknown(String),
    /// Beyond the limit.
    #[error("more than {PLATFORMS_MAX} platforms")]
    TooMany,
}

/// The wanted platforms; by default all. One without a variant stands for all its variants.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Platforms(BTreeSet<String>);

fn architecture(name: &str) -> &str {
    match name {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "i386" => "386",
        name => name,
    }
}

fn normalized(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let mut parts = Vec::from_iter(text.splitn(3, '/'));
    *parts.get_mut(1)? = architecture(parts.get(1)?);
    let is_among = |names: &str, part| names.split(' ').any(|name| name == part);
    let is_variant = |part: &&str| {
        (2..=16).contains(&part.len())
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
    };
    (is_among(SYSTEMS, parts[0])
        && is_among(ARCHITECTURES, parts[1])
        && parts.get(2).is_none_or(is_variant))
    .then(|| parts.join("/"))
}

impl Platforms {
    /// Ignores letter case, and accepts the architectures that `uname -m` prints.
    pub fn parse(texts: &[String]) -> Result<Platforms, PlatformError> {
        if texts.len() > PLATFORMS_MAX {
            return Err(PlatformError::TooMany);
        }
        let one = |text: &String| {
            normalized(text).ok_or_else(|| PlatformError::Unknown(format!("{text:.64}")))
        };
        texts
            .iter()
            .map(one)
            .collect::<Result<_, _>>()
            .map(Platforms)
    }

    /// True without a choice.
    pub fn is_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Normalized and sorted.
    pub fn to_strings(&self) -> Vec<String> {
        self.0.iter().cloned().collect()
    }

    fn includes(&self, platform: &Platform) -> bool {
        let architecture = architecture(&platform.architecture);
        let implied = match architecture {
            "arm64" => "v8",
            "arm" => "v7",
            _ => "v1",
        };
        let (name, variant) = (
            format!("{}/{architecture}", platform.os),
            platform.variant.as_deref().unwrap_or(implied),
        );
        self.0.contains(&name) || self.0.contains(&format!("{name}/{variant}"))
    }

    /// The images of other platforms and their attestations. An index that has no wanted platform stays whole.
    pub fn left_out(&self, index: &Manifest) -> BTreeSet<Digest> {
        let is_wanted = |child: &Descriptor| {
            child
                .platform
                .as_ref()
                .filter(|platform| !matches!(platform.os.as_str(), "" | "unknown"))
                .map(|platform| self.includes(platform))
        };
        let those = |wanted| {
            BTreeSet::from_iter(
                index
                    .manifests()
                    .filter(|child| is_wanted(child) == Some(wanted))
                    .map(|child| child.digest),
            )
        };
        let wanted = those(true);
        if wanted.is_empty() {
            return wanted;
        }
        let mut others = &those(false) - &wanted;
        for child in index
            .manifests()
            .filter(|child| !wanted.contains(&child.digest))
        {
            let attested = child
                .annotations
                .get(ATTESTED)
                .and_then(|text| Digest::parse(text).ok());
            if attested.is_some_and(|image| others.contains(&image)) {
                others.insert(child.digest);
            }
        }
        others
    }

    /// The listed manifests that are not left out.
    pub fn children(&self, index: &Manifest) -> Vec<Digest> {
        let left_out = self.left_out(index);
        index
            .manifests()
            .map(|child| child.digest)
            .filter(|child| !left_out.contains(child))
            .collect()
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        self.variant
            .iter()
            .try_for_each(|variant| write!(f, "/{variant}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Algorithm, MediaType};

    #[test]
    fn an_image_stays_with_its_attestation() {
        let digest = |number: u8| Digest::of(Algorithm::Sha256, &[number]);
        let listed = [
            ("linux", "amd64", None),
            ("linux", "arm64", None),
            ("linux", "arm", Some("v6")),
            ("unknown", "unknown", None),
        ];
        let mut children = Vec::from_iter(
            (0..5).map(|number| Descriptor::new(MediaType::oci_index(), digest(number), 1)),
        );
        for (child, (os, architecture, variant)) in children.iter_mut().zip(listed) {
            child.platform = Some(Platform {
                os: os.into(),
                architecture: architecture.into(),
                variant: variant.map(Into::into),
                ..Platform::default()
            });
        }
        children[3]
            .annotations
            .insert(ATTESTED.into(), digest(0).to_string());
        let body = serde_json::json!({ "schemaVersion": 2, "manifests": children }).to_string();
        let index = Manifest::parse(Some(&MediaType::oci_index()), body.as_bytes()).unwrap();
        for (text, kept) in [
            (" Linux/x86_64", &[0, 3, 4][..]),
            ("linux/arm64/v8", &[1, 4]),
            ("linux/arm", &[2, 4]),
            ("linux/arm/v7", &[0, 1, 2, 3, 4]),
        ] {
            assert_eq!(
                Platforms::parse(&[text.into()]).unwrap().children(&index),
                Vec::from_iter(kept.iter().copied().map(digest)),
                "{text}"
            );
        }
        for text in [
            "",
            "amd64",
            "linux/amd46",
            "linux/amd64/",
            "linux/arm/v7/x",
            "linux/*",
        ] {
            assert!(Platforms::parse(&[text.into()]).is_err(), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn what_is_accepted_reads_back(text in "(linux|LINUX|.?)/(aarch64|arm|.?)(/(v7|.{0,3}))?") {
            if let Ok(platforms) = Platforms::parse(&[text]) {
                assert_eq!(Platforms::parse(&platforms.to_strings()), Ok(platforms));
            }
        }
    }
}
