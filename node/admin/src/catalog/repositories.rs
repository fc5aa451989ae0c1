//! Lists repositories with their sizes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use access::Role;
use metadata::pattern::RepositoryPattern;
use metadata::policy::Descriptions;
use metadata::query::browse::{self, Usage};
use metadata::resource;
use metadata::view::MetadataView;
use oci::{RepositoryName, TypedImage, glob_matches};
use proto::admin::{Repository, RepositoryPage};

use super::{Catalog, unknown};
use crate::governance::quotas;
use crate::{Principal, Result};

const PAGE_MAX: usize = 1000;
/// The largest number of objects (tags, manifests and blobs) for which a repository's size is computed on every
/// request. The size of a larger repository is cached for one millisecond per object, up to `USAGE_MAX_AGE`.
const EXACT_OBJECTS_MAX: u64 = 500;
const USAGE_MAX_AGE: Duration = Duration::from_secs(60);

/// The filter and pagination options of a list request.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// Only names that contain this text are returned. If the text has a `*`, it is a pattern for the whole name. The
    /// comparison ignores case.
    pub search: String,
    /// The cursor that the previous page returned, or `None` for the first page.
    pub after: Option<String>,
    /// The maximum number of entries in the page, from 1 to 1000.
    pub limit: usize,
}

impl Query {
    pub(super) fn limit(&self) -> usize {
        self.limit.clamp(1, PAGE_MAX)
    }

    pub(super) fn matcher(&self) -> impl Fn(&str) -> bool + use<> {
        matcher(&self.search)
    }

    /// Returns a matcher for tags or digests. If the search text is a whole image name, only its tag or digest is used.
    pub(super) fn reference_matcher(&self) -> impl Fn(&str) -> bool + use<> {
        let image = TypedImage::parse(&self.search);
        matcher(&image.digest.or(image.tag).unwrap_or(image.repository))
    }
}

/// Returns a function that tests whether a name contains `search` or, if `search` has a `*`, matches it as a pattern.
pub(super) fn matcher(search: &str) -> impl Fn(&str) -> bool + use<> {
    let wanted = search.trim().to_ascii_lowercase();
    let is_pattern = wanted.contains('*');
    move |name| {
        if is_pattern {
            glob_matches(&wanted, &name.to_ascii_lowercase())
        } else {
            wanted.is_empty() || name.to_ascii_lowercase().contains(&wanted)
        }
    }
}

/// A repository's cached usage, and the time at which the cache entry expires.
pub(super) type CachedUsage = (Usage, Instant);

impl Catalog {
    /// Returns a page of the repositories that the principal may pull from. Repositories without manifests are included
    /// only if `all` is true.
    #[crate::boxed]
    pub async fn repositories(
        &self,
        principal: &Principal,
        query: Query,
        all: bool,
    ) -> Result<RepositoryPage> {
        let patterns = principal.require_catalog()?;
        let mut page = self.matching(principal, patterns, query, all).await?;
        page.notes.extend(principal.narrowed_search());
        Ok(page)
    }

    /// Returns a page of the repositories that match `pattern`. The principal must be an owner of that pattern.
    #[crate::boxed]
    pub async fn repositories_of(
        &self,
        principal: &Principal,
        pattern: &str,
        query: Query,
    ) -> Result<RepositoryPage> {
        principal.authority()?.require(pattern)?;
        self.matching(principal, Some(vec![pattern.parse()?]), query, false)
            .await
    }

    async fn matching(
        &self,
        principal: &Principal,
        patterns: Option<Vec<RepositoryPattern>>,
        query: Query,
        all: bool,
    ) -> Result<RepositoryPage> {
        let (catalog, caller, matches) = (self.clone(), principal.clone(), query.matcher());
        self.read(principal, move |view| {
            let is_visible = |name: &RepositoryName| {
                patterns
                    .as_ref()
                    .is_none_or(|patterns| patterns.iter().any(|one| one.matches(name)))
            };
            let is_wanted = |name: &RepositoryName| matches(name.as_str()) && is_visible(name);
            let prefixes = patterns.as_ref().map_or(vec![""], |patterns| {
                patterns.iter().map(|one| one.prefix()).collect()
            });
            let (names, next) = browse::repositories(
                view,
                &prefixes,
                query.after.as_deref(),
                query.limit(),
                all,
                is_wanted,
            )?;
            Ok(RepositoryPage {
                repositories: catalog.describe(view, &caller, &names)?,
                next,
                notes: Vec::new(),
            })
        })
        .await
    }

    /// Returns the details of one repository. Operators always get its current size, while other clients may get a
    /// cached size.
    #[crate::boxed]
    pub async fn repository(&self, principal: &Principal, name: &str) -> Result<Repository> {
        let (catalog, name) = (self.clone(), RepositoryName::parse(name)?);
        principal.require(&name, Role::Pull)?;
        if matches!(principal, Principal::Operator) {
            self.usages.remove(&name);
        }
        let caller = principal.clone();
        self.read(principal, move |view| {
            let described = catalog
                .describe(view, &caller, std::slice::from_ref(&name))?
                .pop();
            Ok(Repository {
                quotas: quotas::of_repository(view, &caller, &name)?,
                ..described.ok_or_else(|| unknown(&name))?
            })
        })
        .await
    }

    /// Describes the repositories in the given order, and leaves out those that are unknown.
    fn describe(
        &self,
        view: &dyn MetadataView,
        caller: &Principal,
        names: &[RepositoryName],
    ) -> Result<Vec<Repository>> {
        let (mut usages, mut uncached) = (HashMap::new(), Vec::new());
        for name in names {
            match self.usages.get(name) {
                Some((usage, until)) if runtime::now() < until => drop(usages.insert(name, usage)),
                _ => uncached.push(name.clone()),
            }
        }
        for (name, usage) in uncached.iter().zip(browse::usage(view, &uncached)?) {
            let Some(usage) = usage else { continue };
            let objects = usage.tags + usage.manifests + usage.deleted_manifests + usage.blobs;
            if objects > EXACT_OBJECTS_MAX {
                let until = runtime::now() + Duration::from_millis(objects).min(USAGE_MAX_AGE);
                self.usages.insert(name.clone(), (usage.clone(), until));
            }
            usages.insert(name, usage);
        }
        let known = names
            .iter()
            .filter_map(|name| Some((name, usages.get(name)?)));
        known
            .map(|(name, usage)| shown(view, caller, name, usage))
            .collect()
    }
}

fn shown(
    view: &dyn MetadataView,
    caller: &Principal,
    name: &RepositoryName,
    usage: &Usage,
) -> Result<Repository> {
    Ok(Repository {
        name: name.to_string(),
        description: resource::get::<Descriptions>(view, name.as_str())?
            .map(|stored| stored.body.text)
            .unwrap_or_default(),
        tags: usage.tags,
        untagged: usage.untagged,
        manifests: usage.manifests,
        deleted_manifests: usage.deleted_manifests,
        blobs: usage.blobs,
        total_bytes: usage.total_bytes,
        unique_bytes: usage.unique_bytes,
        pushed_unix_ms: usage.pushed_at.map(|at| at.0),
        pushed_by: caller.shown_account(usage.pushed_by.clone()),
        quotas: Vec::new(),
    })
}
