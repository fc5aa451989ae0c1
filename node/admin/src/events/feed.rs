//! The event feed, which returns the events after a given sequence number, oldest first.

use std::collections::BTreeSet;
use std::time::Duration;

use access::Role;
use metadata::event::{self, Event};
use metadata::lineage::{self, Lineage};
use metadata::pattern::RepositoryPattern;
use metadata::resource::Invalid;
use oci::{Algorithm, Digest};
use proto::admin::{EventFeed, Predecessor};

use crate::{Admin, AdminError, EventFilter, Principal, Result};

/// The maximum time that a long-polling request waits. It is shorter than the idle timeout of common proxies.
const WAIT_MAX: Duration = Duration::from_secs(30);
const PAGE_MAX: usize = 1000;
/// The maximum number of earlier cluster IDs that the feed reports. Another cluster that follows this feed pauses if
/// the ID that it last saw is no longer in the list.
const PREDECESSORS_MAX: usize = 32;

fn predecessors(lineage: &Lineage) -> Vec<Predecessor> {
    let newest_first = lineage.ancestors.iter().rev().take(PREDECESSORS_MAX);
    let lossless = newest_first.map_while(|ancestor| {
        Some(Predecessor {
            last_event: ancestor.last_event?,
            cluster_id: ancestor.cluster_id.clone(),
        })
    });
    lossless.collect()
}

fn scope(patterns: &[RepositoryPattern]) -> String {
    let sorted = BTreeSet::from_iter(patterns.iter().map(RepositoryPattern::as_str));
    Digest::of(
        Algorithm::Sha256,
        Vec::from_iter(sorted).join(",").as_bytes(),
    )
    .to_string()
}

/// Returns the repository that the event belongs to. Anyone who may pull from that repository may see the event. This
/// includes events that say why a scan rule refuses the repository's tags.
fn repository_of(event: &Event) -> Option<oci::RepositoryName> {
    if event.action == event::SCAN_REFUSAL {
        oci::RepositoryName::parse(&event.target).ok()
    } else {
        event::repository(event)
    }
}

impl Admin {
    /// Returns up to `limit` events after the sequence number `since`. A `since` of 0 starts at the oldest event, and
    /// `None` starts after the newest.
    ///
    /// Administrators and auditors see all events. Other callers see the events of the repositories that they may pull from.
    #[crate::boxed]
    pub async fn feed(
        &self,
        principal: &Principal,
        filter: &EventFilter,
        since: Option<u64>,
        limit: usize,
    ) -> Result<EventFeed> {
        let scope = principal
            .require_catalog()?
            .as_deref()
            .map(scope)
            .unwrap_or_default();
        let is_admin = principal.authorize_reading().is_ok();
        let may_see = |event: &Event| {
            // Blob events need a higher role than `pull`, because they reveal blob digests. With these digests, a
            // client could still pull the layers of a deleted image.
            let is_allowed = |name| {
                if event.action.starts_with("blob.") {
                    principal.require_restore(&name)
                } else {
                    principal.require(&name, Role::Pull)
                }
            };
            is_admin
                || repository_of(event)
                    .map(is_allowed)
                    .is_some_and(|allowed| allowed.is_ok())
        };
        self.read_unchecked(|view| {
            let chain = event::chain(view)?;
            let cursor = match since.unwrap_or(chain.last) {
                0 => chain.removed,
                since if since < chain.removed => {
                    return Err(AdminError::EventsGone {
                        since,
                        oldest: chain.removed,
                    });
                }
                since if since > chain.last => {
                    return Err(Invalid(format!(
                        "there is no event {since}: the newest is {}",
                        chain.last
                    ))
                    .into());
                }
                since => since,
            };
            let mut selected = event::after(view, cursor, limit.clamp(1, PAGE_MAX), |event| {
                filter.matches(view, event) && may_see(event)
            })?;
            for event in selected.events.iter_mut().filter(|_| !is_admin) {
                // The detail of a blob mount names the source repository, which the caller may not be allowed to see.
                event.detail.clear();
                if !principal.is_known() {
                    event.principal.clear();
                }
            }
            let lineage = lineage::of(view)?.unwrap_or_default();
            Ok(EventFeed {
                events: selected.events,
                next: selected.cursor,
                omits_tags: selected.omits_tags,
                latest: chain.last,
                scope,
                predecessors: predecessors(&lineage),
                cluster_id: lineage.cluster_id,
            })
        })
        .await
    }

    /// Waits until there is an event after `since`, until `wait` has elapsed, or until the node shuts down.
    #[crate::boxed]
    pub async fn wait_for_event(&self, since: u64, wait: Duration) {
        let wait = event::wait(&*self.log, since, runtime::now() + wait.min(WAIT_MAX));
        self.work.token().run_until_cancelled(wait).await;
    }
}
