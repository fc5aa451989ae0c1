//! Finds the images in the storage directory of Docker's registry (distribution).

use std::collections::BTreeMap;

use oci::distribution::{Link, blob_path, untagged_warning};

use super::{Found, Root, Store};
use crate::tree::{Entry, Tree};

/// Returns the repository or namespace to which a path below `repositories/` belongs.
pub(super) fn repository_of(path: &str) -> Option<&str> {
    let (_, below) = path.split_once("repositories/")?;
    below.split("/_manifests").next()
}

pub(super) fn read(tree: &Tree, selection: &airgap::Selection, found: &mut Found) {
    let mut files = tree.files();
    let mut has_tags = BTreeMap::<&str, bool>::new();
    for (path, entry) in tree.entries() {
        let Some(link) =
            Link::parse(path).filter(|link| super::is_selected(selection, link.repository))
        else {
            // Report symbolic links. Docker's registry follows them and this importer does not, so whole repositories
            // could otherwise be missed without notice.
            if !matches!(entry, Entry::File { .. })
                && repository_of(path).is_some_and(|name| super::may_select_below(selection, name))
            {
                found.skip(path, super::UNFOLLOWED_LINK);
            }
            continue;
        };
        let content = files
            .read(path, Link::MAX_BYTES)
            .map_err(|error| error.to_string());
        let target =
            content.and_then(|content| link.read(&content).map_err(|error| error.to_string()));
        let has_manifest = |digest| {
            let file = format!("{}{}", link.root, blob_path(digest));
            tree.size(&file).is_some() || tree.obstacle(&file).is_some()
        };
        if target
            .as_ref()
            .is_ok_and(|(.., digest)| link.is_leftover(has_manifest(digest)))
        {
            continue;
        }
        *has_tags.entry(link.repository).or_default() |= link.tag.is_some();
        match target {
            Ok((repository, tag, digest)) => found.roots.push(Root {
                repository,
                tag,
                digest,
                media_type: None,
                store: Store::Distribution(link.root.into()),
                unix_ms: match entry {
                    Entry::File { unix_ms, .. } => *unix_ms,
                    Entry::Link(_) | Entry::Unsafe => 0,
                },
            }),
            Err(error) => found.skip(
                link.tag.map_or_else(
                    || path.to_string(),
                    |tag| format!("{}:{tag}", link.repository),
                ),
                error,
            ),
        }
    }
    has_tags.retain(|_, has_tags| !*has_tags);
    let untagged = Vec::from_iter(has_tags.into_keys().map(str::to_owned));
    found.harm = untagged_warning(&untagged);
    found.warnings.extend(found.harm.clone());
}
