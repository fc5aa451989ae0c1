//! Reads a list of images: one on each line, those in Kubernetes and Compose YAML, or both.

mod find;
mod likely;
mod text;
mod tree;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use oci::{DOCKER_HUB, ImageName, glob_matches};

/// Beyond this, a file has far more than a set takes.
const IMAGES_MAX: usize = 100_000;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageList {
    pub(crate) images: BTreeSet<String>,
    /// The `imageID`s of pods. A node may have loaded one from an archive, so no registry need have it.
    pub(crate) running: BTreeSet<String>,
    /// What looks like an image elsewhere, with the first line that has it.
    pub(crate) likely: BTreeMap<String, usize>,
    /// The lines of values that should name an image and do not. Their text may be anything, and is not kept.
    pub(crate) skipped: BTreeSet<usize>,
}

/// Docker Hub's images have a short name and a long one.
fn spellings(image: &ImageName) -> Vec<String> {
    let name = image.repository.as_str();
    match image.host.as_deref() {
        Some(host) if host != DOCKER_HUB => vec![format!("{host}/{name}")],
        _ => {
            let short = name.strip_prefix("library/").unwrap_or(name);
            let long = if short.contains('/') {
                short.to_owned()
            } else {
                format!("library/{short}")
            };
            vec![
                short.to_owned(),
                format!("{DOCKER_HUB}/{short}"),
                format!("{DOCKER_HUB}/{long}"),
                long,
            ]
        }
    }
}

/// With or without its tag or digest.
fn matches(pattern: &str, image: &str) -> bool {
    ImageName::parse(image).is_ok_and(|image| {
        let separator = if image.reference.tag().is_some() {
            ':'
        } else {
            '@'
        };
        spellings(&image).iter().any(|name| {
            glob_matches(pattern, name)
                || glob_matches(pattern, &format!("{name}{separator}{}", image.reference))
        })
    })
}

impl ImageList {
    /// The error names the bad line.
    pub(crate) fn read(input: impl Read) -> Result<ImageList, String> {
        let (mut list, mut text) = (ImageList::default(), text::Text::new(input));
        let parsed = tree::parse(&mut text, |node, is_item| {
            find::images(node, is_item, &mut list)?;
            check_count(
                list.images.len() + list.running.len() + list.likely.len() + list.skipped.len(),
            )
        });
        // Its error has ended the YAML early.
        list.images.extend(text.finish()?);
        parsed?;
        Ok(list)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.images.is_empty() && self.running.is_empty() && self.likely.is_empty()
    }

    /// Returns the images that it has removed.
    pub(crate) fn exclude(&mut self, pattern: &str) -> BTreeSet<String> {
        let is_excluded = |image: &String| matches(pattern, image);
        let mut excluded = BTreeSet::from_iter(self.images.extract_if(.., is_excluded));
        excluded.extend(self.running.extract_if(.., is_excluded));
        excluded.extend(
            self.likely
                .extract_if(.., |image, _| is_excluded(image))
                .map(|(image, _)| image),
        );
        excluded
    }
}

fn check_count(count: usize) -> Result<(), String> {
    if count > IMAGES_MAX {
        return Err(format!("it names more than {IMAGES_MAX} images"));
    }
    Ok(())
}
