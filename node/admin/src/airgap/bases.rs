//! Finds existing layers that could serve as the base of a binary patch for each new layer. The candidates are chosen
//! from metadata only; `clusterctl` then compares their content.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Inventory, Repository};
use metadata::placement::Topology;
use metadata::query;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName};
use proto::admin::PatchBases;

use super::state::State;
use crate::Result;

const LAYER_MIN_BYTES: u64 = 32 << 10;
/// The number of recent images in the same repository that are searched for patch bases.
const OWN_IMAGES: usize = 20;
/// The maximum number of other repositories that are searched for patch bases. Only the newest image of each is
/// searched.
const OTHER_REPOSITORIES: usize = 1000;
const MANIFESTS_OF_AN_IMAGE: usize = 256;
/// The number of candidate bases taken from each of three groups: the tag's previous image, the same repository, and
/// other repositories. Each candidate has to be downloaded.
const CANDIDATES: usize = 2;
const SIZE_RATIO_MAX: u64 = 8;

struct Layer {
    digest: Digest,
    size_bytes: u64,
    position: usize,
    platform: Option<String>,
    /// The rank of the layer's image by push time, where 0 is the newest image.
    age: usize,
}

impl Layer {
    /// Estimates how different `base` is from this layer; lower is better. A rebuilt layer usually has the same
    /// platform and a similar size and position. Returns `None` if the sizes differ too much.
    fn distance(&self, base: &Layer) -> Option<u64> {
        let (small, large) = (
            self.size_bytes.min(base.size_bytes),
            self.size_bytes.max(base.size_bytes),
        );
        let percent = large.saturating_mul(100) / small;
        let is_foreign =
            self.platform.is_some() && base.platform.is_some() && self.platform != base.platform;
        let penalty = 1000 * u64::from(is_foreign)
            + 30 * u64::from(self.position != base.position)
            + 2 * base.age as u64;
        (percent <= 100 * SIZE_RATIO_MAX).then(|| percent + penalty)
    }
}

pub(super) fn is_confined(topology: &Topology, name: &RepositoryName) -> bool {
    topology
        .terms(topology.rule_of(name))
        .is_some_and(|terms| !terms.regions.is_empty())
}

struct Search<'a> {
    view: &'a dyn MetadataView,
    inventory: &'a Inventory,
    far: &'a State,
    topology: Topology,
}

/// Returns candidate patch bases for the layers in `inventory`. `far` is the content that the destination received from
/// the earlier snapshots of this chain. All of that content was therefore signed with the same key.
pub(super) fn find(
    view: &dyn MetadataView,
    inventory: &Inventory,
    far: &State,
) -> Result<Vec<PatchBases>> {
    // A layer that the destination failed to rebuild from a patch is sent in full.
    let mut open = BTreeSet::from_iter(
        inventory
            .blobs()
            .filter(|file| file.size >= LAYER_MIN_BYTES)
            .map(|file| file.digest),
    );
    open.retain(|layer| inventory.resent.binary_search(layer).is_err());
    let (mut found, mut others) = (Vec::new(), Vec::new());
    if open.is_empty() || far.blobs.is_empty() {
        return Ok(found);
    }
    let search = Search {
        view,
        inventory,
        far,
        topology: Topology::load(view)?,
    };
    for name in far
        .repositories
        .keys()
        .filter(|name| inventory.selection.has_repository(name))
        .take(OTHER_REPOSITORIES)
    {
        others.extend(search.usable(name, search.newest(name, 1)?)?);
    }
    for Repository {
        name,
        tags,
        manifests,
        ..
    } in &inventory.repositories
    {
        let own = search.usable(name, search.newest(name, OWN_IMAGES)?)?;
        let moved = tags
            .iter()
            .filter_map(|tag| Some((tag.digest, Some(**tag.from.as_ref()?))));
        // Visit indexes before their children, because only an index says which platform a manifest is for.
        for (image, previous) in moved.chain(
            manifests
                .iter()
                .rev()
                .map(|manifest| (manifest.digest, None)),
        ) {
            let previous = search.usable(name, previous)?;
            for layer in search
                .layers(name, image, 0)?
                .iter()
                .filter(|layer| open.remove(&layer.digest))
            {
                let bases = nearest(layer, [&previous, &own, &others]);
                if !bases.is_empty() {
                    found.push(PatchBases {
                        layer: layer.digest.to_string(),
                        bases: bases.iter().map(Digest::to_string).collect(),
                    });
                }
            }
        }
    }
    Ok(found)
}

fn nearest(layer: &Layer, pools: [&[Layer]; 3]) -> Vec<Digest> {
    let mut bases = Vec::new();
    for pool in pools.into_iter().flat_map(|pool| [pool; CANDIDATES]) {
        let unused = pool.iter().filter(|base| !bases.contains(&base.digest));
        let best = unused
            .filter_map(|base| Some((layer.distance(base)?, base.digest)))
            .min();
        bases.extend(best.map(|(_, digest)| digest));
    }
    bases
}

impl Search<'_> {
    /// Returns the `count` newest images that are tagged at the destination. Untagged images are left out, because the
    /// destination may have garbage collected them.
    fn newest(&self, name: &RepositoryName, count: usize) -> Result<Vec<Digest>> {
        let tags = self
            .far
            .repositories
            .get(name)
            .into_iter()
            .flat_map(|held| &held.tags);
        let mut newest = BTreeSet::new();
        for (_, digest) in tags.filter(|(tag, _)| tag.attachment().is_none()) {
            newest.insert((
                query::manifest(self.view, name, digest)?.map(|record| record.pushed_at),
                *digest,
            ));
            if newest.len() > count {
                newest.pop_first();
            }
        }
        Ok(newest.into_iter().rev().map(|(_, digest)| digest).collect())
    }

    /// Returns the layers of `images` that both the source and the destination have.
    fn usable(
        &self,
        name: &RepositoryName,
        images: impl IntoIterator<Item = Digest>,
    ) -> Result<Vec<Layer>> {
        let mut usable = BTreeMap::new();
        for (age, image) in images
            .into_iter()
            .enumerate()
            .filter(|_| !is_confined(&self.topology, name))
        {
            for layer in self.layers(name, image, age)? {
                if self.far.blobs.contains(&layer.digest)
                    && !self.far.once_missing.contains(&layer.digest)
                    && self.inventory.file(&layer.digest).is_none()
                    && query::blob(self.view, &layer.digest)?
                        .is_some_and(|blob| !blob.holders.is_empty())
                {
                    usable.entry(layer.digest).or_insert(layer);
                }
            }
        }
        Ok(usable.into_values().collect())
    }

    fn layers(&self, name: &RepositoryName, image: Digest, age: usize) -> Result<Vec<Layer>> {
        let (mut pending, mut layers) = (vec![(image, None)], Vec::new());
        for _ in 0..MANIFESTS_OF_AN_IMAGE {
            let Some((digest, platform)) = pending.pop() else {
                break;
            };
            let Some(manifest) = query::parsed_manifest(self.view, name, &digest)? else {
                continue;
            };
            let children = manifest.manifests().take(MANIFESTS_OF_AN_IMAGE);
            pending.extend(children.map(|child| {
                (
                    child.digest,
                    child
                        .platform
                        .as_ref()
                        .map(|platform| format!("{:.64}", platform.to_string())),
                )
            }));
            for (position, layer) in manifest.layers().iter().enumerate() {
                if layer.size_bytes >= LAYER_MIN_BYTES
                    && !layer.media_type.as_str().ends_with("zstd")
                {
                    layers.push(Layer {
                        digest: layer.digest,
                        size_bytes: layer.size_bytes,
                        position,
                        platform: platform.clone(),
                        age,
                    });
                }
            }
        }
        Ok(layers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_previous_image_comes_first_and_the_platform_counts_more_than_the_size() {
        let digest = |size: u64| Digest::of(oci::Algorithm::Sha256, &size.to_be_bytes());
        let layer = |size_bytes, platform: &str| Layer {
            digest: digest(size_bytes),
            size_bytes,
            position: 0,
            platform: Some(platform.into()),
            age: 0,
        };
        let previous = [layer(101, "arm"), layer(140, "arm"), layer(150, "amd")];
        let (own, others) = ([layer(150, "amd"), layer(99, "amd")], [layer(900, "amd")]);
        assert_eq!(
            nearest(&layer(100, "amd"), [&previous, &own, &others]),
            [150, 101, 99].map(digest)
        );
    }
}
