//! Selects platforms from a multi-platform index.

use std::collections::BTreeSet;
use std::fmt;

use crate::{Descriptor, Digest, Manifest, Platform};

const SYSTEMS: &str = "aix android darwin dragonfly freebsd illumos ios js linux netbsd openbsd plan9 solaris wasi wasip1 wasip2 windows zos";
const ARCHITECTURES: &str =
    "386 amd64 arm arm64 loong64 mips mips64 mips64le mipsle ppc64 ppc64le riscv64 s390x wasm";
const PLATFORMS_MAX: usize = 32;
/// The annotation with which BuildKit links an attestation in an index to the image that it describes.
const ATTESTED: &str = "vnd.docker.reference.digest";

/// The error for an invalid list of platforms.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlatformError {
    /// The platform is unknown. It is rejected, because a typo would otherwise silently match nothing.
    #[error(
        "unknown platform {0:?}: use OS/ARCHITECTURE[/VARIANT], such as linux/amd64 or linux/arm/v7"
    )]
    Unknown(String),
    /// The list has more than `PLATFORMS_MAX` entries.
    #[error("more than {PLATFORMS_MAX} platforms")]
    TooMany,
}

/// A selection of platforms. The default selects all of them. A platform without a variant matches all of its variants.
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

fn variant_of(platform: &Platform) -> &str {
    platform
        .variant
        .as_deref()
        .unwrap_or(match architecture(&platform.architecture) {
            "arm64" => "v8",
            "arm" => "v7",
            _ => "v1",
        })
}

/// Parses a variant such as `v7` or `v8.2` into its major and minor version.
fn version(variant: &str) -> Option<(u32, u32)> {
    let number = variant.strip_prefix('v')?;
    let (major, minor) = number.split_once('.').unwrap_or((number, "0"));
    major.parse().ok().zip(minor.parse().ok())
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
    /// Parses a list of platforms. It ignores letter case, and also accepts the architecture names that `uname -m`
    /// prints.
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

    /// Returns true if all platforms are selected.
    pub fn is_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names of the selected platforms, normalized and sorted.
    pub fn to_strings(&self) -> Vec<String> {
        self.0.iter().cloned().collect()
    }

    /// Returns the images in `index` that machines of the selected platforms would run. If the index lacks the exact
    /// variant, such as `v7`, the next lower variant is used.
    fn wanted<'m>(&self, index: &'m Manifest) -> Vec<&'m Descriptor> {
        let mut wanted = Vec::new();
        for name in &self.0 {
            let mut parts = name.split('/');
            let (system, variant) = (parts.next().zip(parts.next()), parts.next());
            let offered = index.manifests().filter_map(|child| {
                let platform = child.platform.as_ref()?;
                (system == Some((&platform.os, architecture(&platform.architecture))))
                    .then(|| (child, variant_of(platform)))
            });
            let offered = Vec::from_iter(offered);
            let best = variant.map(|variant| {
                let runs = |other: &&str| {
                    *other == variant
                        || version(other).is_some_and(|other| Some(other) <= version(variant))
                };
                offered
                    .iter()
                    .map(|(_, other)| *other)
                    .filter(runs)
                    .max_by_key(|other| version(other))
            });
            wanted.extend(
                offered
                    .iter()
                    .filter(|(_, other)| best.is_none_or(|best| best == Some(other)))
                    .map(|(child, _)| child),
            );
        }
        wanted
    }

    /// Returns the first selected platform whose image is listed in the index but is not present.
    pub fn missing(
        &self,
        index: &Manifest,
        is_present: impl Fn(&Digest) -> bool,
    ) -> Option<Platform> {
        self.wanted(index)
            .into_iter()
            .find(|child| !is_present(&child.digest))?
            .platform
            .clone()
    }

    /// Returns the manifests of `index` that the selection leaves out: the images of unselected platforms, and their
    /// attestations. If the index has none of the selected platforms, nothing is left out.
    pub fn left_out(&self, index: &Manifest) -> BTreeSet<Digest> {
        let wanted = BTreeSet::from_iter(self.wanted(index).into_iter().map(|child| child.digest));
        if wanted.is_empty() {
            return wanted;
        }
        let is_other = |child: &&Descriptor| {
            let is_image = child
                .platform
                .as_ref()
                .is_some_and(|platform| !matches!(platform.os.as_str(), "" | "unknown"));
            is_image && !wanted.contains(&child.digest)
        };
        let mut others =
            BTreeSet::from_iter(index.manifests().filter(is_other).map(|child| child.digest));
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

    /// Returns true if the index lists platforms, but none of the selected ones.
    pub fn miss(&self, index: &Manifest) -> bool {
        let has_platforms = index.manifests().any(|child| child.platform.is_some());
        !self.is_all() && has_platforms && self.wanted(index).is_empty()
    }

    /// Returns a selected platform that none of the indexes offers. Returns `None` if they list no platforms at all.
    pub fn unoffered(&self, indexes: &[Manifest]) -> Option<&String> {
        let mut children = indexes.iter().flat_map(Manifest::manifests);
        children.find(|child| child.platform.is_some())?;
        self.0.iter().find(|name| {
            let only = Platforms([(*name).clone()].into());
            indexes.iter().all(|index| only.wanted(index).is_empty())
        })
    }

    /// Returns the index's child manifests, except for those that the selection leaves out.
    pub fn children(&self, index: &Manifest) -> Vec<Digest> {
        let left_out = self.left_out(index);
        index
            .manifests()
            .map(|child| child.digest)
            .filter(|child| !left_out.contains(child))
            .collect()
    }
}

impl Manifest {
    /// Returns each manifest that this index lists, together with the name of its platform, which is empty if the index
    /// gives none. Attestations are left out.
    pub fn children_by_platform(&self) -> Vec<(Digest, String)> {
        let platform_of = |child: &Descriptor| {
            child.platform.as_ref().map_or(String::new(), |platform| {
                let architecture = architecture(&platform.architecture);
                // The fourth part of a Windows version changes with each monthly build.
                let parts = platform.os_version.iter().flat_map(|text| text.split('.'));
                let version = Vec::from_iter(parts.take(3)).join(".");
                format!(
                    "{}/{architecture}/{}/{version}",
                    platform.os,
                    variant_of(platform)
                )
            })
        };
        self.manifests()
            .filter(|child| !child.annotations.contains_key(ATTESTED))
            .map(|child| (child.digest, platform_of(child)))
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
            ("linux/arm/v7", &[2, 4]),
            ("linux/arm/v5", &[0, 1, 2, 3, 4]),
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

    #[test]
    fn a_machine_takes_the_highest_variant_that_it_runs() {
        let offered = [
            "amd64/v1", "amd64/v2", "amd64/v4", "arm/v5", "arm/v6", "arm64/v8", "s390x/v1",
        ];
        let digest = |name: &str| Digest::of(crate::Algorithm::Sha256, name.as_bytes());
        let children = offered.map(|name| {
            let (architecture, variant) = name.split_once('/').unwrap();
            serde_json::json!({
                "mediaType": crate::media_type::OCI_MANIFEST, "digest": digest(name), "size": 1,
                "platform": { "os": "linux", "architecture": architecture, "variant": variant },
            })
        });
        let body = serde_json::json!({ "schemaVersion": 2, "mediaType": crate::media_type::OCI_INDEX, "manifests": children });
        let index = Manifest::parse(None, body.to_string().as_bytes()).unwrap();
        for (wanted, taken) in [
            ("arm/v7", "arm/v6"),
            ("arm/v5", "arm/v5"),
            ("amd64/v3", "amd64/v2"),
            ("arm64/v8.2", "arm64/v8"),
        ] {
            let platforms = Platforms::parse(&[format!("linux/{wanted}")]).unwrap();
            assert_eq!(platforms.children(&index), [digest(taken)], "{wanted}");
            assert_eq!(
                platforms.missing(&index, |_| false).unwrap().to_string(),
                format!("linux/{taken}")
            );
            assert_eq!(
                platforms.missing(&index, |child| *child == digest(taken)),
                None
            );
        }
    }
}
