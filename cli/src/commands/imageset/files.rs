//! Reads the input files of `imageset apply`, and warns about the images that are left out of the set.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use input::counted;

use crate::client::CommandError;
use crate::image_list::ImageList;
use crate::output::{self, printable};

/// The maximum number of line numbers listed in one warning.
const LINES_SHOWN: usize = 10;

#[derive(Debug, Args)]
pub(super) struct Input {
    /// A file that lists images, or - for standard input. It may have one image on each line, Kubernetes or Compose
    /// YAML, or both. Repeatable.
    #[arg(short, long, value_name = "FILE", required = true)]
    file: Vec<PathBuf>,
    /// Also include strings that look like image names in container arguments, environment variables and ConfigMaps.
    #[arg(long)]
    include_likely: bool,
    /// Leave out the images that match this pattern, in which * matches any characters. Repeatable.
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
}

#[derive(Default)]
pub(super) struct Images {
    pub(super) all: BTreeSet<String>,
    /// The images that appear only as the `imageID` in a pod's status. They may not exist in any registry.
    pub(super) optional: BTreeSet<String>,
    pub(super) warnings: Vec<String>,
}

fn read_file(path: &Path) -> Result<(String, ImageList), CommandError> {
    let (source, list) = if path.as_os_str() == "-" {
        (
            "standard input".to_owned(),
            ImageList::read(std::io::stdin().lock()),
        )
    } else {
        let file = std::fs::File::open(path).map_err(|error| error.to_string());
        (path.display().to_string(), file.and_then(ImageList::read))
    };
    let list =
        list.map_err(|problem| CommandError::Usage(printable(&format!("{source}: {problem}"))))?;
    Ok((source, list))
}

impl Input {
    pub(super) fn read(&self) -> Result<Images, CommandError> {
        let (mut images, mut likely) = (Images::default(), BTreeMap::new());
        let mut excluded = vec![BTreeSet::new(); self.exclude.len()];
        for path in &self.file {
            let (source, mut list) = read_file(path)?;
            if list.is_empty() {
                let problem = printable(&format!("{source}: the input names no image"));
                // If one of several files has no images, only warn, because a Helm chart has many such files. A pipe
                // without images is an error, because the command that feeds it has probably failed.
                if self.file.len() == 1 || !path.is_file() {
                    return Err(CommandError::Usage(problem));
                }
                images.warnings.push(problem);
            }
            for (pattern, excluded) in self.exclude.iter().zip(&mut excluded) {
                excluded.extend(list.exclude(pattern));
            }
            if !list.skipped.is_empty() {
                let lines =
                    Vec::from_iter(list.skipped.iter().take(LINES_SHOWN).map(usize::to_string));
                let count = counted(list.skipped.len(), "invalid image name");
                images.warnings.push(format!(
                    "left out {count} found in {source}; see line {}",
                    lines.join(", ")
                ));
            }
            if let Some(line) = list.charts.first() {
                images.warnings.push(format!("{source} names Helm charts, such as on line {line}; the set leaves out those charts and their images"));
            }
            images.all.extend(list.images);
            images.optional.extend(list.running);
            for (image, line) in list.likely {
                likely
                    .entry(image)
                    .or_insert_with(|| format!("{source}, line {line}"));
            }
        }
        for (pattern, excluded) in self.exclude.iter().zip(excluded) {
            if excluded.is_empty() {
                images.warnings.push(format!(
                    "--exclude {pattern} matches no image, or only images that an earlier \
                     --exclude already removed"
                ));
            } else {
                output::remark(
                    "note",
                    &format!(
                        "--exclude {pattern} leaves out {}",
                        counted(excluded.len(), "image")
                    ),
                );
            }
        }
        images.optional.retain(|image| !images.all.contains(image));
        images.all.extend(images.optional.iter().cloned());
        likely.retain(|image, _| !images.all.contains(image));
        self.add_likely(likely, &mut images);
        Ok(images)
    }

    fn add_likely(&self, likely: BTreeMap<String, String>, images: &mut Images) {
        if self.include_likely {
            for (image, place) in likely {
                output::remark(
                    "note",
                    &format!("included {image}, which looks like an image ({place})"),
                );
                images.all.insert(image);
            }
        } else if !likely.is_empty() {
            let lines = likely.iter().map(|(image, place)| {
                format!("left out {image}, which looks like an image ({place})")
            });
            images.warnings.extend(lines);
            images.warnings.push(
                "pass --include-likely to add the names that look like images to the set, or \
                 --exclude PATTERN to leave them out without a warning"
                    .to_owned(),
            );
        }
    }
}
