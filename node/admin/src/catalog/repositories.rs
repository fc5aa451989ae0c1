//! Repositories with their sizes.

use std::time::{Duration, Instant};

use access::Role;
use metadata::pattern::RepositoryPattern;
use metadata::policy::Descriptions;
use metadata::query::browse::{self, Usage};
use metadata::resource;
use metadata::view::MetadataView;
use oci::RepositoryName;
use proto::admin::{Repository, RepositoryPage};

use super::{Catalog, unknown};
use crate::{Principal, Result};

const PAGE_MAX: usize = 1000;
/// A size is summed when it is asked for. Above this many tags, manifests and blobs it is kept for a millisecond each.
const EXACT_OBJECTS_MAX: u64 = 500;
const USAGE_MAX_AGE: Duration = Duration::from_secs(60);

/// Which part of a list to return.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// Only names that contain this text, in any letter case.
    pub search: String,
    /// Where the previous page ended.
    pub after: Option<String>,
    /// From 1 to 1000.
    pub limit: usize,
}

impl Query {
    pub(super) fn limit(&self) -> usize {
        self.limit.clamp(1, PAGE_MAX)
    }

    pub(super) fn matcher(&self) -> impl Fn(&str) -> bool + use<> {
        let wanted = self.search.trim().to_ascii_lowercase();
        move |name| wanted.is_empty() || name.to_ascii_lowercase().contains(&wanted)
    }
}

/// A usage, and until when it is used.
pub(super) type CachedUsage = (Usage, Instant);

impl Catalog {
    /// The repositories that the principal may pull. Those without a manifest are left out unless `all`.
    #[crate::boxed]
    pub async fn repositories(
        &self,
        principal: &Principal,
        query: Query,
        all: bool,
    ) -> Result<RepositoryPage> {
        self.matching(principal, principal.require_catalog()?, query, all)
            .await
    }

    /// The repositories under a pattern that the principal owns.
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
        let (catalog, matches) = (self.clone(), query.matcher());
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
            let repositories = names.iter().map(|name| catalog.describe(view, name));
            Ok(RepositoryPage {
                repositories: repositories.collect::<Result<_>>()?,
                next,
            })
        })
        .await
    }

    /// One repository. `clusterctl` always gets its current size.
    #[crate::boxed]
    pub async fn repository(&self, principal: &Principal, name: &str) -> Result<Repository> {
        let (catalog, name) = (self.clone(), RepositoryName::parse(name)?);
        principal.require(&name, Role::Pull)?;
        if matches!(principal, Principal::Operator) {
            self.usages.remove(&name);
        }
        self.read(principal, move |view| catalog.describe(view, &name))
            .await
    }

    fn describe(&self, view: &dyn MetadataView, name: &RepositoryName) -> Result<Repository> {
        let usage = match self.usages.get(name) {
            Some((usage, until)) if runtime::now() < until => usage,
            _ => {
                let usage = browse::usage(view, name)?.ok_or_else(|| unknown(name))?;
                let objects = usage.tags + usage.manifests + usage.deleted_manifests + usage.blobs;
                if objects > EXACT_OBJECTS_MAX {
                    let until = runtime::now() + Duration::from_millis(objects).min(USAGE_MAX_AGE);
                    self.usages.insert(name.clone(), (usage, until));
                }
                usage
            }
        };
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
        })
    }
}
