//! The storage layout of Docker's registry, whether it is in a directory, a tar or a bucket.

use crate::{Digest, ParseError, RepositoryName, Tag};

/// Below the registry's root directory. It holds `repositories/` and `blobs/`.
pub const ROOT: &str = "docker/registry/v2/";
/// Below the registry's root directory. GitLab writes it once its database holds the tags, and those on disk are stale.
pub const DATABASE_MARKER: &str = "docker/registry/lockfiles/database-in-use";
/// Why a storage with that marker is refused.
pub const DATABASE_REFUSAL: &str =
    "its tags are in GitLab's database; copy the images with `clusterctl sync`";

/// Of a blob or a manifest, below [`ROOT`].
pub fn blob_path(digest: &Digest) -> String {
    format!(
        "blobs/{0}/{1:.2}/{1}/data",
        digest.algorithm(),
        digest.hex()
    )
}

/// A file that names a manifest of a repository: a tag, or a revision, which people pull by digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link<'a> {
    /// What precedes `repositories/`.
    pub root: &'a str,
    /// Not validated yet.
    pub repository: &'a str,
    /// Not validated yet; `None` for a revision.
    pub tag: Option<&'a str>,
}

impl<'a> Link<'a> {
    /// The longest content that is read.
    pub const MAX_BYTES: u64 = 1024;

    /// `None` for any other file.
    pub fn parse(path: &'a str) -> Option<Link<'a>> {
        let (directory, rest) = path.strip_suffix("/link")?.split_once("/_manifests/")?;
        let (root, repository) = directory.split_once("repositories/")?;
        let tag = match rest.split('/').collect::<Vec<_>>()[..] {
            ["tags", tag, "current"] => Some(tag),
            ["revisions", _, _] => None,
            _ => return None,
        };
        Some(Link {
            root,
            repository,
            tag,
        })
    }

    /// Validates the names, and reads the digest from the file's content.
    pub fn read(
        &self,
        content: &[u8],
    ) -> Result<(RepositoryName, Option<Tag>, Digest), ParseError> {
        Ok((
            RepositoryName::parse(self.repository)?,
            self.tag.map(Tag::parse).transpose()?,
            Digest::parse(String::from_utf8_lossy(content).trim())?,
        ))
    }

    /// Its garbage collector deletes manifests and leaves their revisions behind. A tag without a manifest is a loss.
    pub fn is_leftover(&self, has_manifest: bool) -> bool {
        self.tag.is_none() && !has_manifest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_tags_and_revisions_are_links() {
        let parse = |rest: &str| {
            let path = format!("v2/repositories/a/repositories/b/{rest}/link");
            Link::parse(&path)
                .map(|link| format!("{} {} {:?}", link.root, link.repository, link.tag))
        };
        assert_eq!(
            parse("_manifests/tags/v1/current").unwrap(),
            "v2/ a/repositories/b Some(\"v1\")"
        );
        assert_eq!(
            parse("_manifests/revisions/sha256/ab").unwrap(),
            "v2/ a/repositories/b None"
        );
        assert_eq!(parse("_manifests/tags/v1/index/sha256/ab"), None);
        assert_eq!(parse("_layers/sha256/ab"), None);
    }
}
