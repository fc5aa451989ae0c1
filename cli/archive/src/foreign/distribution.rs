//! The storage directory of Docker's registry.

use oci::{Digest, RepositoryName, Tag};

use super::{Found, Root, Store};
use crate::tree::{Files, Tree};

const LINK_MAX_BYTES: u64 = 1024;

pub(super) fn blob_path(prefix: &str, digest: &Digest) -> String {
    let hex = digest.hex();
    format!(
        "{prefix}blobs/{}/{}/{hex}/data",
        digest.algorithm(),
        &hex[..2]
    )
}

/// Every tag, and every revision: people pull by digest too.
pub(super) fn read(tree: &Tree, selection: &airgap::Selection, found: &mut Found) {
    let mut files = tree.files();
    for (path, _) in tree.entries() {
        let Some((prefix, repository, tag)) =
            link(path).filter(|(_, name, _)| super::is_selected(selection, name))
        else {
            continue;
        };
        match root(&mut files, path, prefix, repository, tag) {
            Ok(root) => found.roots.push(root),
            Err(error) => found.skip(path, error),
        }
    }
}

/// The storage root, repository and tag of a link to a manifest.
fn link(path: &str) -> Option<(&str, &str, Option<&str>)> {
    let (directory, rest) = path.strip_suffix("/link")?.split_once("/_manifests/")?;
    let (prefix, repository) = directory.split_once("repositories/")?;
    match rest.split('/').collect::<Vec<_>>()[..] {
        ["tags", tag, "current"] => Some((prefix, repository, Some(tag))),
        ["revisions", _, _] => Some((prefix, repository, None)),
        _ => None,
    }
}

fn root(
    files: &mut Files<'_>,
    path: &str,
    prefix: &str,
    repository: &str,
    tag: Option<&str>,
) -> Result<Root, Box<dyn std::error::Error>> {
    Ok(Root {
        repository: RepositoryName::parse(repository)?,
        tag: tag.map(Tag::parse).transpose()?,
        digest: Digest::parse(String::from_utf8_lossy(&files.read(path, LINK_MAX_BYTES)?).trim())?,
        media_type: None,
        store: Store::Distribution(prefix.into()),
    })
}
