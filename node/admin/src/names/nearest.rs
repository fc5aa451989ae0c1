//! Suggests the existing repository or tag that is most similar to a name that matches nothing.

use std::cell::RefCell;

use metadata::query::browse;
use oci::{RepositoryName, TypedImage, glob_matches};

use super::Reader;
use crate::Result;

/// Remembers the candidate that is most similar to a typed name.
pub(super) struct Nearest<'t> {
    typed: &'t str,
    best: RefCell<Option<(usize, String)>>,
}

impl<'t> Nearest<'t> {
    pub(super) fn to(typed: &'t str) -> Nearest<'t> {
        Nearest {
            typed,
            best: RefCell::default(),
        }
    }

    /// Remembers `suggestion` if `compared` is the closest match so far to the name that the user typed. A match may
    /// differ by one edit for every four characters of the typed name, but one edit is always allowed, and never more
    /// than three.
    pub(super) fn offer(&self, compared: &str, suggestion: impl FnOnce() -> String) {
        let allowed = (self.typed.len() / 4).clamp(1, 3);
        if self.typed.len().abs_diff(compared.len()) > allowed {
            return;
        }
        let distance = strsim::osa_distance(self.typed, &compared.to_lowercase());
        let mut best = self.best.borrow_mut();
        if distance <= allowed && best.as_ref().is_none_or(|(least, _)| distance < *least) {
            *best = Some((distance, suggestion()));
        }
    }

    pub(super) fn suggestion(self) -> Option<String> {
        self.best.into_inner().map(|(_, name)| name)
    }
}

impl Reader<'_> {
    /// Returns a similar image name if `text` names a repository or a tag that does not exist.
    pub(crate) fn nearest_image(&self, text: &str) -> Result<Option<String>> {
        let mut image = TypedImage::parse(text);
        let typed = image.clone();
        if image.name().is_empty() {
            return Ok(None);
        } else if !self.has_repository(&image.name())? {
            let Some(name) = self.nearest_repository(&image)? else {
                return Ok(None);
            };
            (image.host, image.repository) = (None, name);
        }
        if let (Ok(name), Some(tag)) = (RepositoryName::parse(&image.name()), &image.tag)
            && let Some(tag) = self.nearest_tag(&name, tag)?
        {
            image.tag = Some(tag);
        }
        Ok((image != typed).then(|| image.to_string()))
    }

    fn nearest_repository(&self, image: &TypedImage) -> Result<Option<String>> {
        let typed = image.name();
        let trimmed = typed.trim_matches('/');
        let variants = [
            image.repository.clone(),
            trimmed.to_owned(),
            format!("{trimmed}/*"),
            trimmed.trim_end_matches("/*").to_owned(),
            trimmed.replace(".*", "*"),
        ];
        for variant in variants {
            if self.has_repository(&variant)? {
                return Ok(Some(variant));
            }
        }
        // For a pattern such as `shpo/*`, compare only the namespace before `/*` with the existing names.
        let (literal, rest) = trimmed.split_at(trimmed.find("/*").unwrap_or(trimmed.len()));
        let nearest = Nearest::to(literal);
        self.repositories("", None, 1, |name| {
            let slashes = name.match_indices('/').map(|(at, _)| at);
            for at in slashes {
                let namespace = &name[..at];
                if rest.is_empty() {
                    nearest.offer(&name[at + 1..], || name.to_owned());
                    nearest.offer(namespace, || format!("{namespace}/*"));
                } else {
                    nearest.offer(namespace, || format!("{namespace}{rest}"));
                }
            }
            nearest.offer(name, || name.to_owned());
            false
        })?;
        Ok(nearest.suggestion())
    }

    /// Returns a similar tag, or `None` if the repository has a tag that matches `typed`.
    fn nearest_tag(&self, name: &RepositoryName, typed: &str) -> Result<Option<String>> {
        let lower = typed.to_lowercase();
        let nearest = Nearest::to(&lower);
        let page = browse::tags(self.view, name, None, 1, |tag| {
            nearest.offer(tag, || tag.to_owned());
            glob_matches(typed, tag)
        })?;
        let has_match = page.is_some_and(|(tags, _)| !tags.is_empty());
        Ok(nearest.suggestion().filter(|_| !has_match))
    }
}
