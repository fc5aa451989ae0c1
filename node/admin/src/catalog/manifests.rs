//! Lists the manifests of a repository, both tagged and untagged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use access::Role;
use metadata::query::{self, browse};
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName, Tag};
use parking_lot::Mutex;
use proto::admin::{ListedManifest, ManifestPage};
use runtime::Age as _;

use super::summary::Manifests;
use super::{Catalog, Query, unknown};
use crate::{Principal, Result};

const TAGS_MAX: usize = 10;
const ORDER_LIFETIME: Duration = Duration::from_secs(60);
const DELETED_PAGE: usize = 1000;
/// The maximum total number of manifests in the cached sorted lists, at 80 bytes each. The newest list is cached even
/// if it alone exceeds this limit.
const ORDERED_MAX: usize = 200_000;

/// The manifests of a repository, sorted by when they were pushed. Deleted manifests are included, because they
/// reappear at their old position if they are restored.
struct Order {
    name: RepositoryName,
    manifests: Vec<(u64, Digest)>,
    applied: u64,
    made: Instant,
}

/// A cache of sorted manifest lists, for pagination. Manifests are stored by digest, so the request for the first page
/// must sort all of them. Requests for later pages reuse that list.
#[derive(Default)]
pub(super) struct Orders(Mutex<VecDeque<Arc<Order>>>);

impl Orders {
    fn of(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        after: Option<(u64, Digest)>,
    ) -> Result<Arc<Order>> {
        let lock = || self.0.lock();
        lock().retain(|order| order.made.age() < ORDER_LIFETIME);
        let known = lock().iter().find(|order| order.name == *name).cloned();
        if let Some(known) =
            known.filter(|known| after.is_some_and(|(index, _)| index <= known.applied))
        {
            return Ok(known);
        }
        let mut manifests = Vec::new();
        browse::each_manifest(view, name, |digest, record| {
            manifests.push((record.pushed_at.0, digest))
        })?;
        let mut last = None;
        loop {
            let page = query::deleted_manifests(view, name, last.as_ref(), DELETED_PAGE)?;
            manifests.extend(
                page.iter()
                    .map(|one| (one.record.manifest.pushed_at.0, one.digest)),
            );
            last = page.get(DELETED_PAGE - 1).map(|one| one.digest);
            if last.is_none() {
                break;
            }
        }
        manifests.sort_unstable();
        let order = Arc::new(Order {
            name: name.clone(),
            manifests,
            applied: view.applied().0,
            made: runtime::now(),
        });
        let (mut orders, mut left) = (lock(), ORDERED_MAX.saturating_sub(order.manifests.len()));
        orders.retain(|other| {
            // Count each list as 16 entries longer than it is, to account for the memory of its name and allocations.
            let rest = left
                .checked_sub(other.manifests.len() + 16)
                .filter(|_| other.name != *name);
            rest.map(|rest| left = rest).is_some()
        });
        orders.push_front(order.clone());
        Ok(order)
    }
}

/// Parses a pagination cursor of the form `REVISION:DIGEST`.
fn position(after: &str) -> Result<(u64, Digest)> {
    let parsed = after
        .split_once(':')
        .and_then(|(index, digest)| Some((index.parse().ok()?, Digest::parse(digest).ok()?)));
    let reason =
        "the `after` parameter is not a valid cursor; use the `next` value of the previous page";
    Ok(parsed.ok_or_else(|| Invalid(reason.to_owned()))?)
}

impl Catalog {
    /// Returns a page of manifests, newest first. If `untagged` is true, omits manifests that have a tag, belong to an
    /// index or are attached to an existing image.
    #[crate::boxed]
    pub async fn manifests(
        &self,
        principal: &Principal,
        name: &str,
        query: Query,
        untagged: bool,
    ) -> Result<ManifestPage> {
        let name = RepositoryName::parse(name)?;
        principal.require(&name, Role::Pull)?;
        let (after, matches) = (
            query.after.as_deref().map(position).transpose()?,
            query.reference_matcher(),
        );
        let orders = self.orders.clone();
        self.read(principal, move |view| {
            if !query::repository_exists(view, &name)? {
                return Err(unknown(&name));
            }
            let order = orders.of(view, &name, after)?;
            let older = &order.manifests[..order
                .manifests
                .partition_point(|at| after.is_none_or(|after| *at < after))];
            let mut newest = Vec::new();
            for (index, digest) in older.iter().rev() {
                if newest.len() > query.limit() {
                    break;
                } else if matches(&digest.to_string())
                    && let Some(record) = query::manifest(view, &name, digest)?
                    && record.pushed_at.0 == *index
                    && (!untagged || record.unneeded_since.is_some())
                {
                    newest.push(((*index, *digest), record.unneeded_since));
                }
            }
            let has_more = newest.len() > query.limit();
            newest.truncate(query.limit());
            let next = newest
                .last()
                .filter(|_| has_more)
                .map(|((index, digest), _)| format!("{index}:{digest}"));
            let (now, mut reader, mut manifests) = (
                query::time(view)?.0,
                Manifests::new(view, &name),
                Vec::new(),
            );
            for ((_, digest), since) in newest {
                manifests.push(ListedManifest {
                    digest: digest.to_string(),
                    tags: browse::tags_of(view, &name, &digest, TAGS_MAX)?
                        .iter()
                        .map(Tag::to_string)
                        .collect(),
                    image: reader.summary(&digest)?,
                    untagged_ms: since.map(|since| now.0.saturating_sub(since.0)),
                    pulled_unix_ms: metadata::pulls::recorded(view, &name, digest)?
                        .iter()
                        .map(|pull| pull.unix_ms)
                        .max(),
                });
            }
            Ok(ManifestPage { manifests, next })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use fixture::Fixture;
    use metadata::command::{Command, DeleteManifest};
    use metadata::view::Counted;

    use super::*;

    #[tokio::test]
    async fn only_the_first_page_reads_all_manifests() {
        let (fixture, orders) = (Fixture::default(), Orders::default());
        let listed = |after| {
            let view = fixture.images.log.snapshot();
            let view = Counted::new(&view);
            let order = orders.of(&view, &fixture.images.name, after).unwrap();
            (order.manifests.clone(), view.reads())
        };
        ["a", "b", "c"]
            .into_iter()
            .for_each(|tag| fixture.push(tag));
        let (repository, digest) = (fixture.images.name.clone(), listed(None).0[0].1);
        fixture
            .images
            .apply(Command::DeleteManifest(DeleteManifest {
                repository,
                digest,
            }));
        let (first, _) = listed(None);
        assert!(first.len() == 3 && first.is_sorted());
        fixture.push("d");
        assert_eq!(listed(Some(first[1])), (first.clone(), 0));
        // A list that began on another node, after this order was made.
        assert_eq!(listed(Some((u64::MAX, first[0].1))).0.len(), 4);
        fixture.push("e");
        assert_eq!(listed(None).0.len(), 5);
    }
}
