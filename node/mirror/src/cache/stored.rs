//! Serves cached content without contacting the upstream. Sync rules request this mode, so that a rule which follows
//! this cluster does not make the cache fetch every tag and platform of an upstream.

use metadata::view::{MetadataView, ViewError};
use metadata::{cached, query};
use oci::{Digest, Reference, RepositoryName, Tag};

use super::tags::is_withdrawn;
use super::{Cache, Target};
use registry::content::Result;

/// The result of looking up a tag or digest in the cache, without contacting the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The cache has the manifest with this digest. If a tag was looked up, the digest is that of the tag's newest
    /// image with all platforms that clients have pulled.
    Manifest(Digest),
    /// The content was never cached, is incomplete or was evicted. The upstream may still have it.
    Uncached,
    /// The upstream has deleted the tag.
    Withdrawn,
}

fn pullable(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> std::result::Result<Option<Digest>, ViewError> {
    if cached::is_cached_tag(view, name, tag)? {
        return Ok(cached::pullable(view, name, tag)?.map(|images| images.whole.digest));
    }
    Ok(query::tag(view, name, tag)?.map(|record| record.digest))
}

impl Cache {
    /// Looks up a manifest without contacting the upstream. The lookup does not count as a pull for eviction.
    pub fn stored(&self, target: &Target, reference: &Reference) -> Result<Stored> {
        let name = &target.local;
        self.local.look(|view| {
            let found = match reference {
                Reference::Tag(tag) if is_withdrawn(view, name, tag)? => {
                    return Ok(Stored::Withdrawn);
                }
                Reference::Tag(tag) => pullable(view, name, tag)?,
                Reference::Digest(digest) => query::manifest(view, name, digest)?.map(|_| *digest),
            };
            Ok(found.map_or(Stored::Uncached, Stored::Manifest))
        })
    }

    /// Returns the sorted tags of `repositories` whose images can be pulled without an upstream.
    pub async fn stored_tags(&self, repositories: Vec<RepositoryName>) -> Result<Vec<Tag>> {
        let scan = self.local.scan(move |view| {
            let mut tags = Vec::new();
            for name in &repositories {
                for tag in query::tags(view, name, None, usize::MAX)?.unwrap_or_default() {
                    tags.extend(pullable(view, name, &tag)?.map(|_| tag));
                }
            }
            tags.sort();
            tags.dedup();
            Ok(tags)
        });
        scan.await
    }
}
