//! The storage layout of Docker's registry. The layout is the same in a directory, a tar archive or a bucket.

use crate::{Digest, ParseError, RepositoryName, Tag};

/// The directory that contains `repositories/` and `blobs/`, relative to the registry's root directory.
pub const ROOT: &str = "docker/registry/v2/";
/// The marker file that GitLab writes once it keeps tags in its database, which makes the tags on disk stale. The path
/// is relative to the registry's root directory.
pub const DATABASE_MARKER: &str = "docker/registry/lockfiles/database-in-use";
/// The error message for a storage that contains [`DATABASE_MARKER`].
pub const DATABASE_REFUSAL: &str =
    "its tags are in GitLab's database; copy the images with `clusterctl sync`";

/// Returns true if an entry of a storage directory with this name holds nothing to import. None of these names is valid
/// in a repository name. Hidden entries belong to other software, such as the `.snapshot` of a file server.
pub fn is_ignored(name: &str) -> bool {
    name.starts_with('.') || ["_layers", "_uploads", "_blobs", "lost+found"].contains(&name)
}

/// Returns the warning for repositories that have manifests but no tags, or `None` if `repositories` is empty. Such
/// repositories are typical of Harbor's storage. Unlike GitLab, Harbor writes no marker file, so the import cannot
/// recognise and refuse its storage.
pub fn untagged_warning(repositories: &[String]) -> Option<String> {
    let first = repositories.iter().min()?;
    let subject = match repositories.len() {
        1 => format!("the repository {first} has"),
        count => format!("{count} repositories, such as {first}, have"),
    };
    Some(format!(
        "{subject} manifests but no tags. If this is Harbor's storage, the tags are in Harbor's \
         database, and deleted images may have been imported too; copy the images with a sync rule \
         instead (deploy/docs/from-harbor.md)"
    ))
}

/// Returns the path of a blob's or manifest's content, relative to [`ROOT`].
pub fn blob_path(digest: &Digest) -> String {
    format!(
        "blobs/{0}/{1:.2}/{1}/data",
        digest.algorithm(),
        digest.hex()
    )
}

/// A `link` file that points to a manifest. It represents either a tag or a revision, which is a manifest that can be
/// pulled by digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link<'a> {
    /// The part of the path before `repositories/`.
    pub root: &'a str,
    /// The repository name, not yet validated.
    pub repository: &'a str,
    /// The tag, not yet validated, or `None` for a revision link.
    pub tag: Option<&'a str>,
}

impl<'a> Link<'a> {
    /// The maximum number of bytes to read from a link file.
    pub const MAX_BYTES: u64 = 1024;

    /// Parses the path of a tag or revision link. Returns `None` for any other file.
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

    /// Returns true for a revision link whose manifest is gone. Docker's garbage collector leaves such links behind, so
    /// they are harmless. A tag without a manifest, however, means that data was lost.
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
