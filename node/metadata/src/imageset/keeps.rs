//! Which image set, if any, keeps a tag or a manifest.

use std::collections::BTreeSet;

use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::SetKeep;

use super::Keeps;
use crate::query::{self, browse};
use crate::resource;
use crate::view::{MetadataView, ViewError};

type Found = Result<Option<String>, ViewError>;

/// A set that keeps something in a repository whose name starts with `prefix`.
pub fn any_keeper(view: &dyn MetadataView, prefix: &str) -> Found {
    Ok(resource::list::<Keeps>(view, prefix, None, 1)?
        .pop()
        .map(|keep| keep.body.set))
}

/// Every tag and digest that a set names in a repository, once for each image of the set that names it.
pub fn named(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> Result<Vec<(Reference, SetKeep)>, ViewError> {
    let keeps = resource::list::<Keeps>(view, &format!("{name} "), None, usize::MAX)?;
    let named = keeps.into_iter().filter_map(|keep| {
        let reference = Reference::parse(keep.name.split(' ').nth(1)?).ok()?;
        Some((reference, keep.body))
    });
    Ok(named.collect())
}

/// The keeps of one repository. Each lookup returns the name of a set, and is free where there are none.
/// A deleter asks [`crate::keep::Reasons`] instead.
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
    /// Of all sets.
    pub fn of(
        view: &'a dyn MetadataView,
        name: &'a RepositoryName,
    ) -> Result<Keepers<'a>, ViewError> {
        Ok(Keepers {
            view,
            name,
            is_empty: any_keeper(view, &format!("{name} "))?.is_none(),
            with_owners: true,
            with_attachments: false,
            except: "",
            only: None,
        })
    }

    /// Whether no set keeps anything here.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Owners' sets yield to the administrators' retention.
    #[must_use]
    pub fn with_owners(self, with_owners: bool) -> Self {
        Keepers {
            with_owners,
            ..self
        }
    }

    /// Signatures and other attachments count as part of their image. Not for pruning, which must withdraw them.
    #[must_use]
    pub fn with_attachments(self, with_attachments: bool) -> Self {
        Keepers {
            with_attachments,
            ..self
        }
    }

    /// Without a set that is being replaced.
    #[must_use]
    pub fn except(self, set: &'a str) -> Self {
        Keepers {
            except: set,
            ..self
        }
    }

    /// Of one set.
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

    /// Wherever it points.
    pub fn tag(&self, tag: &Tag) -> Found {
        Ok(self.naming(tag)?.into_iter().next().map(|keep| keep.set))
    }

    /// A set that names the manifest or an index above it, by digest or by a tag.
    pub fn manifest(&self, digest: Digest) -> Found {
        self.search(digest, true, |keep| Some(keep.set.clone()))
    }

    /// The same by digest alone, for a manifest whose tags are being decided.
    pub fn digest(&self, digest: Digest) -> Found {
        self.search(digest, false, |keep| Some(keep.set.clone()))
    }

    /// The first result of `find` for the keeps of a manifest and of what is above it.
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
