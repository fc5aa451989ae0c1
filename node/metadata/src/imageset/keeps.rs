//! Finds the image sets that protect a tag or a manifest from deletion.

use std::collections::BTreeSet;

use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::SetKeep;

use super::{Keeps, SetVersions};
use crate::query::{self, browse};
use crate::resource::{self, Stored};
use crate::view::{MetadataView, ViewError};

type Found = Result<Option<String>, ViewError>;

/// Returns the records under `prefix`, except those of removed sets, which the leader deletes only in the background.
fn of_existing_sets(
    view: &dyn MetadataView,
    prefix: &str,
) -> Result<Vec<Stored<SetKeep>>, ViewError> {
    let mut keeps = resource::list::<Keeps>(view, prefix, None, usize::MAX)?;
    for set in BTreeSet::from_iter(keeps.iter().map(|keep| keep.body.set.clone())) {
        if resource::get::<SetVersions>(view, &set)?.is_none() {
            keeps.retain(|keep| keep.body.set != set);
        }
    }
    Ok(keeps)
}

/// Returns the name of any set that protects an image in a repository whose name starts with `prefix`.
pub fn any_keeper(view: &dyn MetadataView, prefix: &str) -> Found {
    let first = of_existing_sets(view, prefix)?.into_iter().next();
    Ok(first.map(|keep| keep.body.set))
}

/// Returns the tags and digests that image sets protect in a repository. A reference appears once for each set member
/// that uses it.
pub fn named(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Result<Vec<(Reference, SetKeep)>, ViewError> {
    let keeps = of_existing_sets(view, &format!("{name} "))?;
    let named = keeps.into_iter().filter_map(|keep| {
        let reference = Reference::parse(keep.name.split(' ').nth(1)?).ok()?;
        Some((reference, keep.body))
    });
    Ok(named.collect())
}

/// Looks up the image sets that protect the images of one repository. Each lookup returns the name of a set, and reads
/// nothing if no set covers the repository. Code that deletes images should use [`crate::keep::Reasons`] instead.
#[derive(Clone, Copy)]
pub struct Keepers<'a> {
    view: &'a dyn MetadataView,
    name: &'a RepositoryName,
    is_empty: bool,
    with_owners: bool,
    with_attachments: bool,
    except: &'a str,
    only: Option<&'a str>,
}

impl<'a> Keepers<'a> {
    /// Creates a lookup for the repository that considers all image sets.
    pub fn of(
        view: &'a dyn MetadataView,
        name: &'a RepositoryName,
    ) -> Result<Keepers<'a>, ViewError> {
        Ok(Keepers {
            view,
            name,
            is_empty: resource::list::<Keeps>(view, &format!("{name} "), None, 1)?.is_empty(),
            with_owners: true,
            with_attachments: false,
            except: "",
            only: None,
        })
    }

    /// Returns true if no image set protects anything in this repository.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Sets whether lookups include the image sets of repository owners. Those sets do not protect an image from an
    /// administrator's retention rules.
    #[must_use]
    pub fn with_owners(self, with_owners: bool) -> Self {
        Keepers {
            with_owners,
            ..self
        }
    }

    /// Sets whether signatures and other attachments count as part of their image. Pruning must leave this off, because
    /// it has to delete attachments that the source has withdrawn.
    #[must_use]
    pub fn with_attachments(self, with_attachments: bool) -> Self {
        Keepers {
            with_attachments,
            ..self
        }
    }

    /// Ignores the given set, for use while that set is being replaced.
    #[must_use]
    pub fn except(self, set: &'a str) -> Self {
        Keepers {
            except: set,
            ..self
        }
    }

    /// Restricts the lookups to the given set.
    #[must_use]
    pub fn only(self, set: &'a str) -> Self {
        Keepers {
            only: Some(set),
            ..self
        }
    }

    pub(crate) fn naming(
        &self,
        reference: &dyn std::fmt::Display,
    ) -> Result<Vec<SetKeep>, ViewError> {
        if self.is_empty {
            return Ok(Vec::new());
        }
        let prefix = format!("{} {reference} ", self.name);
        let keeps = resource::list::<Keeps>(self.view, &prefix, None, usize::MAX)?;
        let counts = |keep: &SetKeep| {
            self.only.is_none_or(|set| keep.set == set)
                && (self.with_owners || !keep.by_owner)
                && keep.set != self.except
        };
        Ok(keeps
            .into_iter()
            .map(|keep| keep.body)
            .filter(counts)
            .collect())
    }

    /// Returns the name of an image set that lists the tag, regardless of which manifest the tag points to.
    pub fn tag(&self, tag: &Tag) -> Found {
        Ok(self.naming(tag)?.into_iter().next().map(|keep| keep.set))
    }

    /// Returns a set that lists the manifest or one of its parent indexes, by digest or by tag.
    pub fn manifest(&self, digest: Digest) -> Found {
        self.search(digest, true, |keep| Some(keep.set.clone()))
    }

    /// Like `manifest`, but finds only the sets that protect the manifest by digest, not through a tag. Use this method
    /// when the manifest's tags may be about to be deleted.
    pub fn digest(&self, digest: Digest) -> Found {
        self.search(digest, false, |keep| Some(keep.set.clone()))
    }

    /// Calls `find` for each record that protects the manifest or one of its parents, and returns the first `Some`
    /// result.
    pub(crate) fn search<T>(
        &self,
        digest: Digest,
        by_tags: bool,
        mut find: impl FnMut(&SetKeep) -> Option<T>,
    ) -> Result<Option<T>, ViewError> {
        let (view, name) = (self.view, self.name);
        let mut pending = Vec::from_iter((!self.is_empty).then_some(digest));
        let mut seen = BTreeSet::new();
        while let Some(digest) = pending.pop() {
            if !seen.insert(digest) {
                continue;
            } else if let Some(found) = self.naming(&digest)?.iter().find_map(&mut find) {
                return Ok(Some(found));
            }
            let limit = if by_tags { usize::MAX } else { 0 };
            for tag in browse::tags_of(view, name, &digest, limit)? {
                if let Some(found) = self.naming(&tag)?.iter().find_map(&mut find) {
                    return Ok(Some(found));
                }
                if self.with_attachments {
                    pending.extend(tag.attachment().map(|(subject, _)| subject));
                }
            }
            pending.extend(query::referencing(view, name, &digest, usize::MAX)?);
            if self.with_attachments {
                let record = query::manifest(view, name, &digest)?;
                pending.extend(record.and_then(|record| record.subject));
            }
        }
        Ok(None)
    }
}
