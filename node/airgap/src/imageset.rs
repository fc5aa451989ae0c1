//! The image set that a snapshot carries. A delta lists all of it too.

use oci::{Digest, ImageName, Platforms, RepositoryName, Tag};
use serde::{Deserialize, Serialize};

/// What the far side is to have. Its name is in the selection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageSet {
    /// Empty: all.
    pub platforms: Vec<String>,
    /// Ascending by name.
    pub images: Vec<SetImage>,
}

/// One image of a set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetImage {
    /// As the set names it.
    pub name: String,
    /// At the source.
    pub repository: RepositoryName,
    /// If the name has one.
    pub tag: Option<Tag>,
    /// What the name was resolved to.
    pub digest: Digest,
    /// `HOST/REPOSITORY` at the registry that it comes from.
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
