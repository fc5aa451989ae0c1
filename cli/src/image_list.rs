//! Extracts image names from a file. The file may be a plain list with one image on each line, Kubernetes or Compose
//! YAML, or a mix of both.

mod find;
mod likely;
mod text;
mod tree;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use oci::{DOCKER_HUB, ImageName, glob_matches};

/// The maximum number of images read from one file. This is far more than an image set can hold.
const IMAGES_MAX: usize = 100_000;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageList {
    pub(crate) images: BTreeSet<String>,
    /// The images from the `imageID` fields of pod statuses. They may not exist in any registry, because a Kubernetes
    /// node can load an image from an archive.
    pub(crate) running: BTreeSet<String>,
    /// Strings that look like image names but are not certain to be, each with the number of the first line on which it
    /// occurs.
    pub(crate) likely: BTreeMap<String, usize>,
    /// The line numbers of image fields whose value is not a valid image name. The values are not kept, because they
    /// could contain anything, including secrets.
    pub(crate) skipped: BTreeSet<usize>,
    /// The line numbers of the Helm charts that the input names. They are not added to a set.
    pub(crate) charts: BTreeSet<usize>,
}

/// Returns the equivalent ways to write the image's repository name. Docker Hub images have several, such as `nginx`
/// and `docker.io/library/nginx`.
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

/// Returns true if `pattern` matches any spelling of the image's name, with or without its tag or digest.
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
    /// Reads all image names from `input`. A syntax error includes its line number.
    pub(crate) fn read(input: impl Read) -> Result<ImageList, String> {
        let (mut list, mut text) = (ImageList::default(), text::Text::new(input));
        let parsed = tree::parse(&mut text, |node, is_item| {
            find::images(node, is_item, &mut list)?;
            check_count(
                list.images.len() + list.running.len() + list.likely.len() + list.skipped.len(),
            )
        });
        // Report the text reader's error first. Such an error cuts the YAML short, so a parse error would only be its
        // consequence.
        list.images.extend(text.finish()?);
        parsed?;
        Ok(list)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.images.is_empty() && self.running.is_empty() && self.likely.is_empty()
    }

    /// Removes the images that match `pattern`, and returns them.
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
        return Err(format!("the input names more than {IMAGES_MAX} images"));
    }
    Ok(())
}
