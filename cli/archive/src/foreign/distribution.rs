//! Finds the images in the storage directory of Docker's registry (distribution).

use oci::distribution::{Link, blob_path};

use super::{Found, Root, Store};
use crate::tree::{Entry, Tree};

pub(super) fn read(tree: &Tree, selection: &airgap::Selection, found: &mut Found) {
    let mut files = tree.files();
    for (path, entry) in tree.entries() {
        let Some(link) =
            Link::parse(path).filter(|link| super::is_selected(selection, link.repository))
        else {
            // Report symbolic links. Docker's registry follows them and this importer does not, so whole repositories
            // could otherwise be missed without notice.
            if !matches!(entry, Entry::File { .. })
                && let Some((_, below)) = path.split_once("repositories/")
            {
                let name = below.split("/_manifests").next().unwrap_or_default();
                if super::is_selected(selection, name)
                    || selection
                        .repositories
                        .iter()
                        .any(|pattern| pattern.starts_with(&format!("{name}/")))
                {
                    found.skip(
                        path,
                        "the path is a link, which is not followed; import a copy made with cp -aL",
                    );
                }
            }
            continue;
        };
        let content = files
            .read(path, Link::MAX_BYTES)
            .map_err(|error| error.to_string());
        match content.and_then(|content| link.read(&content).map_err(|error| error.to_string())) {
            Ok((.., digest))
                if link.is_leftover(
                    tree.size(&format!("{}{}", link.root, blob_path(&digest)))
                        .is_some(),
                ) => {}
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
}
