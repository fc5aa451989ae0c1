//! The description of an image set in a snapshot. Even a delta snapshot lists every image of the set.

use oci::{Digest, ImageName, Platforms, RepositoryName, Tag};
use serde::{Deserialize, Serialize};

/// The list of images that the importing cluster should hold. The set's name is stored in the inventory's
/// `selection.imageset`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageSet {
    /// The platforms to include, such as `linux/amd64`. An empty list means all platforms.
    pub platforms: Vec<String>,
    /// The images of the set, sorted by name.
    pub images: Vec<SetImage>,
}

/// One image of a set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetImage {
    /// The image reference as it is written in the set, such as `nginx:1.27`.
    pub name: String,
    /// The repository that stores the image in the exporting cluster.
    pub repository: RepositoryName,
    /// The image's tag, or `None` if the set refers to the image by digest.
    pub tag: Option<Tag>,
    /// The manifest digest to which the image reference was resolved.
    pub digest: Digest,
    /// The image's `HOST/REPOSITORY` in its original registry. The importing cluster also serves the image under this
    /// name.
    pub original: Option<String>,
}

impl ImageSet {
    pub(crate) fn is_valid(&self) -> bool {
        let is_original = |text: &String| {
            text.split_once('/').is_some_and(|(host, name)| {
                oci::is_host(host) && RepositoryName::parse(name).is_ok()
            })
        };
        let is_valid = |image: &SetImage| {
            ImageName::parse(&image.name).is_ok_and(|name| name.to_string() == image.name)
                && image.original.iter().all(is_original)
        };
        Platforms::parse(&self.platforms).is_ok()
            && self.images.is_sorted_by(|a, b| a.name < b.name)
            && self.images.iter().all(is_valid)
    }
}
