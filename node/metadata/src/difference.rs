//! Finds the tags and manifests that a set of uncommitted changes would affect.

use oci::{Digest, Reference, RepositoryName};

use crate::changes::{Changes, Overlay};
use crate::ids::RepositoryId;
use crate::key::{self, Reader, Table};
use crate::view::{MetadataView, ViewError};
use crate::{codec, query};

/// Returns the digest that a tag or digest reference resolves to, or `None` if the repository does not have it.
pub fn resolve(
    view: &dyn MetadataView,
    name: &RepositoryName,
    reference: &Reference,
) -> Result<Option<Digest>, ViewError> {
    Ok(match reference {
        Reference::Tag(tag) => query::tag(view, name, tag)?.map(|record| record.digest),
        Reference::Digest(digest) => query::manifest(view, name, digest)?.map(|_| *digest),
    })
}

/// Visits each tag that `changes` creates, moves or deletes, and then each manifest that it adds or removes. `visit`
/// receives the digests before and after the change.
pub fn each<E: From<ViewError>>(
    before: &dyn MetadataView,
    changes: &Changes,
    mut visit: impl FnMut(&RepositoryName, Reference, [Option<Digest>; 2]) -> Result<(), E>,
) -> Result<(), E> {
    let after = Overlay::with_changes(before, changes);
    for table in [Table::Tag, Table::Manifest] {
        let prefix = key::table(table);
        let keys = changes.range(prefix.clone()..).map(|(key, _)| key);
        for key in keys.take_while(|key| key.starts_with(&prefix)) {
            let (repository, reference) = parse(table, key).map_err(ViewError::from)?;
            let Some(name) = query::repository_name(&after, repository)? else {
                continue;
            };
            let old = resolve(before, &name, &reference)?;
            let new = resolve(&after, &name, &reference)?;
            if old != new {
                visit(&name, reference, [old, new])?;
            }
        }
    }
    Ok(())
}

fn parse(table: Table, key: &[u8]) -> Result<(RepositoryId, Reference), codec::CodecError> {
    let mut parts = Reader::new(table, key)?;
    let repository = RepositoryId(parts.number()?);
    let reference = if table == Table::Tag {
        Reference::Tag(codec::tag(parts.text()?)?)
    } else {
        Reference::Digest(parts.digest()?)
    };
    Ok((repository, reference))
}

/// Returns changes that hide these tags and manifests from lookups, without updating any related records. Use them only
/// to query the remaining images, when simulating the real deletes would need too much memory.
pub fn without(
    view: &dyn MetadataView,
    images: impl IntoIterator<Item = (RepositoryName, Reference)>,
) -> Result<Changes, ViewError> {
    let mut changes = Changes::new();
    for (name, reference) in images {
        let key = query::repository(view, &name)?.map(|repository| match &reference {
            Reference::Tag(tag) => key::tag(repository, tag),
            Reference::Digest(digest) => key::manifest(repository, digest),
        });
        changes.extend(key.map(|key| (key, None)));
    }
    Ok(changes)
}
