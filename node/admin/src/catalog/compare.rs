//! Compares two images: their layers, labels, settings and findings.

use std::collections::{BTreeMap, BTreeSet};

use metadata::resource::Invalid;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, TypedImage};
use policy::scan;
use proto::admin::{
    CompareImagesRequest, ComparedImage, ComparedLabel, ComparedLayer, ImageComparison, ImageScan,
    NameKind, ReadNameRequest, ShownFinding,
};

use super::{Catalog, Image, Layer};
use crate::{AdminError, Principal, Result};

const USUAL_PLATFORM: &str = "linux/amd64";

/// One of the two images.
struct Side {
    repository: String,
    reference: String,
    image: Image,
}

impl Side {
    fn name(&self) -> String {
        let separator = if self.reference.contains(':') {
            '@'
        } else {
            ':'
        };
        format!("{}{separator}{}", self.repository, self.reference)
    }

    /// Returns the stored platforms of an index, or the platform of a single image.
    fn platforms(&self) -> Vec<&str> {
        let listed = self
            .image
            .platforms
            .iter()
            .filter(|one| one.size_bytes.is_some());
        let own = self
            .image
            .config
            .iter()
            .map(|config| config.platform.as_str());
        listed.map(|one| one.name.as_str()).chain(own).collect()
    }

    fn labels(&self) -> BTreeMap<String, String> {
        let labels = self.image.config.iter().flat_map(|config| &config.labels);
        let all = labels.chain(&self.image.annotations);
        all.map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Returns the settings with which a container starts, named like the instructions of a Dockerfile.
    fn settings(&self) -> BTreeMap<String, String> {
        let Some(config) = &self.image.config else {
            return BTreeMap::new();
        };
        let fixed = [
            ("ENTRYPOINT", config.entrypoint.join(" ")),
            ("CMD", config.command.join(" ")),
            ("USER", config.user.clone()),
            ("WORKDIR", config.working_dir.clone()),
            ("EXPOSE", config.ports.join(" ")),
            ("VOLUME", config.volumes.join(" ")),
        ];
        let fixed = fixed.into_iter().filter(|(_, value)| !value.is_empty());
        let variables = config.environment.iter().map(|line| {
            let (name, value) = line.split_once('=').unwrap_or((line, ""));
            (format!("ENV {name}"), value.to_owned())
        });
        let fixed = fixed.map(|(key, value)| (key.to_owned(), value));
        fixed.chain(variables).collect()
    }

    fn shown(&self) -> ComparedImage {
        ComparedImage {
            repository: self.repository.clone(),
            reference: self.reference.clone(),
            digest: self.image.digest.clone(),
            platform: self.platforms().concat(),
            size_bytes: self
                .image
                .layers
                .iter()
                .map(|layer| layer.size_bytes)
                .fold(0, u64::saturating_add),
        }
    }
}

/// Chooses the platform to compare, if one of the images is an index.
fn choose_platform(sides: &[Side; 2], wanted: &str) -> Result<String> {
    let [from, to] = sides.each_ref().map(Side::platforms);
    let common = Vec::from_iter(from.iter().copied().filter(|name| to.contains(name)));
    // `linux/arm64` also selects `linux/arm64/v8`.
    let find = |name: &str| {
        common
            .iter()
            .find(|one| **one == name || one.starts_with(&format!("{name}/")))
    };
    let chosen = if wanted.is_empty() {
        find(USUAL_PLATFORM).or(common.first())
    } else {
        find(wanted)
    };
    chosen.map(|name| (*name).to_owned()).ok_or_else(|| {
        let list = |names: &[&str]| {
            if names.is_empty() {
                "none".to_owned()
            } else {
                names.join(", ")
            }
        };
        let which = if wanted.is_empty() {
            "a platform"
        } else {
            wanted
        };
        AdminError::Precondition(format!(
            "the images do not have {which} in common: {} has {}, and {} has {}",
            sides[0].name(),
            list(&from),
            sides[1].name(),
            list(&to)
        ))
    })
}

/// Lists the layers by their position, so that a removed layer comes just before the one that replaced it.
fn layers(from: &[Layer], to: &[Layer]) -> Vec<ComparedLayer> {
    let [old, new] =
        [from, to].map(|all| BTreeSet::from_iter(all.iter().map(|layer| &layer.digest)));
    let shown = |change: &str, layer: &Layer| ComparedLayer {
        change: change.to_owned(),
        digest: layer.digest.clone(),
        size_bytes: layer.size_bytes,
        description: layer.description.clone(),
    };
    let mut all = Vec::new();
    for at in 0..from.len().max(to.len()) {
        all.extend(
            from.get(at)
                .filter(|layer| !new.contains(&layer.digest))
                .map(|layer| shown("removed", layer)),
        );
        all.extend(to.get(at).map(|layer| {
            shown(
                if old.contains(&layer.digest) {
                    "kept"
                } else {
                    "added"
                },
                layer,
            )
        }));
    }
    all
}

fn differences([from, to]: &[BTreeMap<String, String>; 2]) -> Vec<ComparedLabel> {
    let keys = BTreeSet::from_iter(from.keys().chain(to.keys()));
    let changed = keys
        .into_iter()
        .filter(|key| from.get(*key) != to.get(*key));
    let shown = |key: &String| ComparedLabel {
        key: key.clone(),
        from: from.get(key).cloned(),
        to: to.get(key).cloned(),
    };
    changed.map(shown).collect()
}

/// Returns the findings of `scan` that `other` lacks. A finding stays the same if only the package's version changes.
fn only_in(scan: &ImageScan, other: &ImageScan) -> Vec<ShownFinding> {
    let known = BTreeSet::from_iter(other.findings.iter().map(|one| (&one.id, &one.package)));
    let new = scan
        .findings
        .iter()
        .filter(|one| !known.contains(&(&one.id, &one.package)));
    new.cloned().collect()
}

fn compare(
    view: &dyn MetadataView,
    sides: &[Side; 2],
    now_ms: u64,
    notes: Vec<String>,
) -> Result<ImageComparison> {
    let mut reply = ImageComparison {
        from: Some(sides[0].shown()),
        to: Some(sides[1].shown()),
        layers: layers(&sides[0].image.layers, &sides[1].image.layers),
        labels: differences(&sides.each_ref().map(Side::labels)),
        settings: differences(&sides.each_ref().map(Side::settings)),
        notes,
        ..ImageComparison::default()
    };
    let mut scans = Vec::new();
    for side in sides {
        let (name, digest) = (
            RepositoryName::parse(&side.repository)?,
            Digest::parse(&side.image.digest)?,
        );
        let result = scan::show(view, &name, &digest, now_ms)?;
        let count: u64 = scan::counts_of(view, &name, &digest)?
            .iter()
            .flat_map(|one| &one.body.counts)
            .sum();
        let (name, is_image) = (
            side.name(),
            side.image
                .summary
                .as_ref()
                .is_some_and(|one| one.kind == "image"),
        );
        if side.image.manifest.is_empty() {
            reply
                .notes
                .push(format!("the manifest of {name} is too large to compare"));
        } else if is_image && side.image.config.is_none() {
            reply.notes.push(format!(
                "the config of {name} could not be read, so its labels and settings are missing"
            ));
        }
        if is_image && result.scanned_unix_ms == 0 {
            reply.notes.push(format!(
                "{name} has not been scanned, so findings are not compared"
            ));
        } else if count > result.findings.len() as u64 {
            reply.notes.push(format!("{name} has too many findings to store them all, so the least severe ones are not compared"));
        }
        scans.extend(Some(result).filter(|result| result.scanned_unix_ms > 0));
    }
    if let [from, to] = &scans[..] {
        (reply.added_findings, reply.fixed_findings) = (only_in(to, from), only_in(from, to));
        reply.has_findings = true;
        reply.notes.extend((from.database_unix_ms != to.database_unix_ms).then(|| {
            "the images were scanned with different databases, which can also change their findings".to_owned()
        }));
    }
    Ok(reply)
}

impl Catalog {
    async fn side(&self, principal: &Principal, text: String, host: &str) -> Result<Side> {
        if text.is_empty() {
            return Err(
                Invalid("an image name is missing; give two images to compare".to_owned()).into(),
            );
        }
        let request = ReadNameRequest {
            text,
            kind: NameKind::Image.into(),
            host: host.to_owned(),
            ..ReadNameRequest::default()
        };
        let typed = TypedImage::parse(&self.read_name(principal, request).await?.name);
        let (repository, reference) = (typed.name(), typed.digest.or(typed.tag));
        let reference = reference.unwrap_or_else(|| "latest".to_owned());
        Ok(Side {
            image: self
                .one_manifest(principal, &repository, &reference)
                .await?,
            repository,
            reference,
        })
    }

    /// Compares two images. The principal must be allowed to pull both.
    #[crate::boxed]
    pub async fn compare(
        &self,
        principal: &Principal,
        request: CompareImagesRequest,
    ) -> Result<ImageComparison> {
        let from = self
            .side(principal, request.from.trim().to_owned(), &request.host)
            .await?;
        let to = match request.to.trim() {
            digest if Digest::parse(digest).is_ok() => format!("{}@{digest}", from.repository),
            tag if oci::Tag::parse(tag).is_ok() => format!("{}:{tag}", from.repository),
            image => image.to_owned(),
        };
        let (mut sides, mut notes) = (
            [from, self.side(principal, to, &request.host).await?],
            Vec::new(),
        );
        let wanted = request.platform.trim().to_lowercase();
        if !wanted.is_empty() || sides.iter().any(|side| !side.image.platforms.is_empty()) {
            let platform = choose_platform(&sides, &wanted)?;
            let others = BTreeSet::from_iter(
                sides
                    .iter()
                    .flat_map(Side::platforms)
                    .filter(|name| *name != platform),
            );
            notes.extend((!others.is_empty()).then(|| {
                format!(
                    "only {platform} is compared; the other platforms are {}",
                    Vec::from_iter(others).join(", ")
                )
            }));
            for side in &mut sides {
                if let Some(child) = side.image.platforms.iter().find(|one| one.name == platform) {
                    side.image = self
                        .one_manifest(principal, &side.repository, &child.digest)
                        .await?;
                }
            }
        }
        let now_ms = self.admin.now_ms();
        self.read_local(move |view| compare(view, &sides, now_ms, notes))
            .await
    }
}
