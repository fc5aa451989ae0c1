//! Which image set, if any, keeps a tag or a manifest.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName, Tag};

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

/// The keeps of one repository. Each lookup returns the name of a set, and is free where there are none.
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

    fn naming(&self, reference: &dyn std::fmt::Display) -> Found {
        if self.is_empty {
            return Ok(None);
        }
        let keeps = resource::list::<Keeps>(
            self.view,
            &format!("{} {reference} ", self.name),
            None,
            usize::MAX,
        )?;
        let mut keeps = keeps
            .into_iter()
            .map(|keep| keep.body)
            .filter(|keep| self.only.is_none_or(|set| keep.set == set));
        Ok(keeps
            .find(|keep| (self.with_owners || !keep.by_owner) && keep.set != self.except)
            .map(|keep| keep.set))
    }

    /// Wherever it points.
    pub fn tag(&self, tag: &Tag) -> Found {
        self.naming(tag)
    }

    /// A set that names the manifest or an index above it, by digest or by a tag.
    pub fn manifest(&self, digest: Digest) -> Found {
        self.search(digest, true)
    }

    /// The same by digest alone, for a manifest whose tags are being decided.
    pub fn digest(&self, digest: Digest) -> Found {
        self.search(digest, false)
    }

    fn search(&self, digest: Digest, by_tags: bool) -> Found {
        let (mut pending, mut seen) = (
            Vec::from_iter((!self.is_empty).then_some(digest)),
            BTreeSet::new(),
        );
        while let Some(digest) = pending.pop() {
            if !seen.insert(digest) {
                continue;
            } else if let Some(set) = self.naming(&digest)? {
                return Ok(Some(set));
            }
            for tag in browse::tags_of(
                self.view,
                self.name,
                &digest,
                if by_tags { usize::MAX } else { 0 },
            )? {
                if let Some(set) = self.naming(&tag)? {
                    return Ok(Some(set));
                }
                pending.extend(
                    tag.attachment()
                        .map(|(subject, _)| subject)
                        .filter(|_| self.with_attachments),
                );
            }
            pending.extend(query::referencing(
                self.view,
                self.name,
                &digest,
                usize::MAX,
            )?);
            if self.with_attachments {
                pending.extend(
                    query::manifest(self.view, self.name, &digest)?
                        .and_then(|record| record.subject),
                );
            }
        }
        Ok(None)
    }
}
