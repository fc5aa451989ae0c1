//! Detects a versioned bucket that never deletes old object versions. The client cannot read the bucket's lifecycle
//! rules, so this module watches whether one old version expires.

use metadata::bucket::Versions;
use metadata::resource::{self, SINGLETON};
use object_store::{Error, GetOptions};
use proto::resource::BucketVersions;

use crate::owner::OWNER;
use crate::{Bucket, Result, promptly};

impl Bucket {
    pub(crate) async fn watch_versions(&self) -> Result<()> {
        let known = self.look(|view| resource::get::<Versions>(view, SINGLETON))?;
        let current = self.own().await?.0.version.version;
        let do_expire = match (known, current.as_deref()) {
            (None, None | Some("null")) => return Ok(()),
            (Some(_), None | Some("null")) => {
                let delete = resource::delete::<Versions>(SINGLETON, None);
                return self.propose(delete).await.map(drop);
            }
            // Google Cloud Storage returns a generation number even if versioning is off, so assume that old versions
            // expire there.
            (None, Some(_)) => self.store.url.starts_with("gs:"),
            (Some(known), Some(_)) => {
                let options = GetOptions {
                    version: Some(known.body.version),
                    head: true,
                    ..GetOptions::default()
                };
                let (objects, path) = (&self.store.client.objects, self.store.path(OWNER));
                let found = promptly(objects.get_opts(&path, options)).await;
                if !matches!(
                    found,
                    Err(crate::BucketError::Store(Error::NotFound { .. }))
                ) {
                    return Ok(());
                }
                true
            }
        };
        let watched = BucketVersions {
            version: current.unwrap_or_default(),
            since_unix_ms: self.clock.unix_ms(),
            do_expire,
        };
        let put = resource::put::<Versions>(SINGLETON, watched, None)?;
        self.propose(put).await.map(drop)
    }
}
