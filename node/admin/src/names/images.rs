//! Converts an image name that a user has typed to the name under which the registry stores the image.

use access::Role;
use metadata::query::search;
use oci::{Digest, DigestPrefix, RepositoryName, TypedImage, canonical_host};
use proto::admin::{NameKind, NameReading, ReadNameRequest};

use super::{Reader, reading};
use crate::Result;

impl Reader<'_> {
    pub(super) fn image(&self, request: &ReadNameRequest, kind: NameKind) -> Result<NameReading> {
        let typed = request.text.trim();
        let (mut image, mut notes) = (TypedImage::parse(typed), Vec::new());
        let dropped = self.drop_own_host(&mut image, &request.host)?;
        // The target of an audit event is not always an image. It may be an account, a path or a rule, so leave the
        // text unchanged if it does not name a repository.
        if kind == NameKind::Target && dropped.is_none() && !self.has_repository(&image.name())? {
            return Ok(reading(typed, None));
        }
        notes.extend(dropped);
        notes.extend(fit_reference(&mut image, kind));
        if let Some(digest) = self.whole_digest(&image)? {
            image.digest = Some(digest.to_string());
        }
        let name = image.to_string();
        if request.deletes && !name.eq_ignore_ascii_case(typed) {
            return Ok(NameReading {
                suggestion: name,
                ..reading(typed, None)
            });
        }
        Ok(reading(name, notes))
    }

    /// Removes this registry's host from `image`, unless a repository exists whose name includes that host. Returns a
    /// note if it removed the host. `reached_as` is the host that the caller connected to.
    pub(crate) fn drop_own_host(
        &self,
        image: &mut TypedImage,
        reached_as: &str,
    ) -> Result<Option<String>> {
        let Some(host) = image.host.clone() else {
            return Ok(None);
        };
        let is_known = self.cache.map(|cache| cache.is_own_host(self.view, &host));
        let is_own = canonical_host(&host) == canonical_host(reached_as)
            || is_known.transpose()? == Some(true);
        if !is_own || image.repository.is_empty() || self.has_repository(&image.name())? {
            return Ok(None);
        }
        image.host = None;
        Ok(Some(format!(
            "{host} is this registry, so the name is read as {image}"
        )))
    }

    /// Expands a shortened digest to the full digest, if it identifies exactly one manifest of the repository.
    fn whole_digest(&self, image: &TypedImage) -> Result<Option<Digest>> {
        let Some(prefix) = image.digest.as_deref().and_then(DigestPrefix::parse) else {
            return Ok(None);
        };
        let name = RepositoryName::parse(&image.name()).ok();
        let name = name.filter(|name| self.caller.require(name, Role::Pull).is_ok());
        let Some(name) = name.filter(|_| prefix.whole().is_none()) else {
            return Ok(prefix.whole());
        };
        let found = search::manifests_with_prefix(self.view, &name, &prefix)?;
        Ok(found.first().copied().filter(|_| found.len() == 1))
    }
}

/// Adds the default tag to `image`, or removes its tag or digest, so that it has the form that `kind` requires. Returns
/// a note if this changes what the name refers to.
fn fit_reference(image: &mut TypedImage, kind: NameKind) -> Option<String> {
    let name = image.name();
    match (kind, &image.tag, &image.digest) {
        _ if name.is_empty() => None,
        (NameKind::Image, None, None) => {
            image.tag = Some("latest".to_owned());
            Some(format!("{name} has no tag, so it is read as {image}"))
        }
        (NameKind::Repository, Some(_), _) | (NameKind::Repository, _, Some(_)) => {
            (image.tag, image.digest) = (None, None);
            Some(format!(
                "the tag or digest is ignored, and the whole repository {name} is used"
            ))
        }
        (NameKind::Tag, Some(_), Some(_)) => {
            image.digest = None;
            None
        }
        // If the name has both a tag and a digest, ignore the tag, as container runtimes do.
        (_, Some(_), Some(_)) => {
            image.tag = None;
            None
        }
        _ => None,
    }
}
