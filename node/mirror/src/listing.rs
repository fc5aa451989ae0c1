//! Lists the directories of another registry's storage, which is in a bucket or on a local disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};

/// The direct children of a directory.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) directories: Vec<Path>,
    pub(crate) files: Vec<ObjectMeta>,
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
        let name = entry.file_name().into_string();
        let name = name.map_err(|name| io::Error::other(format!("{name:?} is not valid UTF-8")))?;
        let location = Path::parse(format!("{directory}/{name}")).map_err(io::Error::other)?;
        match std::fs::metadata(entry.path()) {
            Ok(metadata) if !metadata.is_dir() => listing.files.push(ObjectMeta {
                location,
                last_modified: metadata.modified()?.into(),
                size: metadata.len(),
                e_tag: None,
                version: None,
            }),
            // An entry whose metadata cannot be read counts as a directory. The attempt to list that entry then reports
            // the error, and its siblings are not affected.
            Ok(_) | Err(_) => listing.directories.push(location),
        }
    }
    Ok(listing)
}
