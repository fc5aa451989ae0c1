//! Parses the names of images and principals that people type, and suggests similar names if a name matches nothing.
//! Commands, REST filters and search boxes all use this module. See design decision 78.

mod images;
mod nearest;
mod principals;
#[cfg(test)]
mod tests;

use metadata::query::browse;
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use mirror::cache::Cache;
use oci::{RepositoryName, glob_matches};
use proto::admin::{NameKind, NameReading, ReadNameRequest};

pub(crate) use self::principals::is_actor;
use crate::{Principal, Result};

/// The maximum length of a name that a user types. This is more than enough for a host, a repository, a tag and a
/// digest together.
const TEXT_MAX_BYTES: usize = 1024;

/// Reads names for one caller. The results depend only on the names that this caller may see.
pub(crate) struct Reader<'a> {
    pub(crate) view: &'a dyn MetadataView,
    pub(crate) caller: &'a Principal,
    /// The pull-through cache, which knows the registry's host names.
    pub(crate) cache: Option<&'a Cache>,
}

impl Reader<'_> {
    pub(crate) fn read(&self, request: &ReadNameRequest) -> Result<NameReading> {
        if request.text.len() > TEXT_MAX_BYTES {
            let problem =
                format!("the name is too long: it may have at most {TEXT_MAX_BYTES} bytes");
            return Err(Invalid(problem).into());
        }
        let kind = match request.kind() {
            NameKind::SubjectOrRepository if self.is_subject(&request.text)? => NameKind::Subject,
            NameKind::SubjectOrRepository => NameKind::Repository,
            kind => kind,
        };
        let is_principal = matches!(kind, NameKind::Subject | NameKind::Actor);
        let mut reading = match kind {
            NameKind::Subject => self.subject(&request.text)?,
            NameKind::Actor => self.actor(&request.text)?,
            _ => self.image(request, kind)?,
        };
        if request.suggests && reading.suggestion.is_empty() {
            let nearest = if is_principal {
                self.nearest_principal(&reading.name)?
            } else {
                self.nearest_image(&reading.name)?
            };
            reading.suggestion = nearest.unwrap_or_default();
        }
        Ok(reading)
    }

    /// Returns up to `limit` repositories that start with `prefix`, are visible to the caller, and pass `is_wanted`.
    /// `is_wanted` is never called for a repository that the caller may not see.
    pub(crate) fn repositories(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<RepositoryName>> {
        let Ok(patterns) = self.caller.require_catalog() else {
            return Ok(Vec::new());
        };
        let is_visible = |name: &RepositoryName| {
            patterns
                .as_ref()
                .is_none_or(|patterns| patterns.iter().any(|one| one.matches(name)))
        };
        let page = browse::repositories(self.view, &[prefix], after, limit, true, |name| {
            is_visible(name) && is_wanted(name.as_str())
        });
        Ok(page?.0)
    }

    /// Returns true if the caller can see a repository that has this name or matches this pattern.
    pub(crate) fn has_repository(&self, pattern: &str) -> Result<bool> {
        let prefix = pattern.split('*').next().unwrap_or_default();
        let found = self.repositories(prefix, None, 1, |name| glob_matches(pattern, name))?;
        Ok(!found.is_empty())
    }
}

fn reading(name: impl ToString, notes: impl IntoIterator<Item = String>) -> NameReading {
    NameReading {
        name: name.to_string(),
        notes: notes.into_iter().collect(),
        suggestion: String::new(),
    }
}
