//! Lists the directories of another registry's storage, which is in a bucket or on a local disk.

use std::fs::DirEntry;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::{Path, PathPart};
use object_store::{ObjectMeta, ObjectStore};

const LOOP: &str = "the path is a link to a directory that contains the link";
const INVALID_NAME: &str =
    "the directory's name contains a control character or is not valid UTF-8";

/// The direct children of a directory.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) directories: Vec<Path>,
    pub(crate) files: Vec<ObjectMeta>,
    /// The subdirectories that must not be entered, each with the reason.
    pub(crate) refused: Vec<(Path, &'static str)>,
}

#[derive(Clone)]
pub(crate) enum Lister {
    Bucket(Arc<dyn ObjectStore>),
    /// The root directory of the storage. `object_store` cannot be used to list it, because that library silently
    /// leaves out the entries whose metadata cannot be read.
    Disk(PathBuf),
}

impl Lister {
    /// Lists one directory. A directory that does not exist counts as empty.
    pub(crate) async fn list(&self, directory: &Path) -> io::Result<Listing> {
        match self {
            Lister::Bucket(store) => {
                let listed = store.list_with_delimiter(Some(directory)).await?;
                Ok(Listing {
                    directories: listed.common_prefixes,
                    files: listed.objects,
                    refused: Vec::new(),
                })
            }
            Lister::Disk(root) => {
                let (root, directory) = (root.clone(), directory.clone());
                runtime::blocking(move || list_on_disk(&root, &directory))
                    .await
                    .map_err(io::Error::other)?
            }
        }
    }

    /// Returns the files at any depth below `top`, with few requests. Returns `None` if that fails or is not possible.
    pub(crate) async fn list_at_once(&self, top: &Path) -> Option<Vec<ObjectMeta>> {
        match self {
            Lister::Bucket(store) => store.list(Some(top)).try_collect().await.ok(),
            Lister::Disk(_) => None,
        }
    }
}

fn list_on_disk(root: &std::path::Path, directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let path = root.join(directory.as_ref());
    let entries = match std::fs::read_dir(&path) {
        // A broken link is an error, because its target may be on a volume that is not mounted.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => {
            return Ok(listing);
        }
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let location = name
            .to_str()
            .and_then(|name| Path::parse(format!("{directory}/{name}")).ok());
        // An entry whose metadata cannot be read counts as a directory. The attempt to list that entry then reports the
        // error, and its siblings are not affected.
        let file = std::fs::metadata(entry.path())
            .ok()
            .filter(|metadata| !metadata.is_dir());
        match (location, file) {
            (Some(location), Some(metadata)) => listing.files.push(ObjectMeta {
                location,
                last_modified: metadata.modified()?.into(),
                size: metadata.len(),
                e_tag: None,
                version: None,
            }),
            (Some(location), None) if is_loop(&entry) => listing.refused.push((location, LOOP)),
            (Some(location), None) => listing.directories.push(location),
            // A registry never writes a file with such a name, so the file belongs to no image.
            (None, Some(_)) => {}
            (None, None) => {
                let escaped = PathPart::from(name.as_encoded_bytes());
                let location = directory.clone().join(escaped);
                listing.refused.push((location, INVALID_NAME));
            }
        }
    }
    Ok(listing)
}

/// Returns true if `entry` is a link to a directory that contains the link.
fn is_loop(entry: &DirEntry) -> bool {
    if !entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
        return false;
    }
    let link = entry.path();
    link.canonicalize().is_ok_and(|target| {
        let mut above = link.ancestors().skip(1).flat_map(std::fs::canonicalize);
        above.any(|directory| directory.starts_with(&target))
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_unusable_name_affects_only_its_own_entry() {
        let root = tempfile::tempdir().unwrap();
        let tags = root.path().join("tags");
        std::fs::create_dir_all(tags.join("v1")).unwrap();
        std::fs::create_dir(tags.join("two\nlines")).unwrap();
        for stray in [&b"Icon\r"[..], b"caf\xe9"] {
            std::fs::write(tags.join(OsStr::from_bytes(stray)), "").unwrap();
        }
        let listing = list_on_disk(root.path(), &Path::from("tags")).unwrap();
        assert_eq!(listing.directories, [Path::from("tags/v1")]);
        assert!(listing.files.is_empty());
        let escaped = Path::parse("tags/two%0Alines").unwrap();
        assert_eq!(listing.refused, [(escaped, INVALID_NAME)]);
    }

    #[test]
    fn a_link_is_followed_unless_it_forms_a_loop() {
        let root = tempfile::tempdir().unwrap();
        for (directory, link, target) in [("a", "a/to-b", "../b"), ("b", "b/to-a", "../a")] {
            std::fs::create_dir(root.path().join(directory)).unwrap();
            symlink(target, root.path().join(link)).unwrap();
        }
        let listing = list_on_disk(root.path(), &Path::from("a")).unwrap();
        assert_eq!(listing.directories, [Path::from("a/to-b")]);
        let listing = list_on_disk(root.path(), &Path::from("a/to-b")).unwrap();
        assert!(listing.directories.is_empty());
        assert_eq!(listing.refused, [(Path::from("a/to-b/to-a"), LOOP)]);
    }
}
