//! Keeps a list of recent refused, failed and slow requests on each node, and searches the lists of all nodes.

mod traffic;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use metadata::resource::Invalid;
use oci::glob_matches;
use parking_lot::{Mutex, MutexGuard};
use proto::admin::{ListRequestsRequest, RecentRequest, RequestList};

pub use self::traffic::Traffic;
use self::traffic::busiest;
use crate::cluster::Cluster;
use crate::{Principal, Result, names};

/// The number of requests kept for each kind. Each kind has its own list, so that a flood of one kind does not evict
/// the others.
const KEPT: usize = 1000;
const LISTED: usize = 50;
const TEXT_MAX_BYTES: usize = 500;
/// The maximum length of a filter. It is large because a group is expanded to a list of its members.
const FILTER_MAX_BYTES: usize = 16 << 10;

/// The reason why a request was recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The response had a 4xx status, or a policy rule hid the requested image.
    Refused,
    /// The requested object does not exist.
    NotFound,
    /// The response had a 5xx status, or the transfer was interrupted.
    Failed,
    /// The request succeeded, but was slow for the amount of data transferred.
    Slow,
}

const KIND_NAMES: [&str; 4] = ["refused", "not-found", "failed", "slow"];

/// The recent requests of one node, kept in memory. Clones share the same lists.
#[derive(Clone, Default)]
pub struct RecentRequests {
    lists: Arc<Mutex<[VecDeque<RecentRequest>; 4]>>,
    /// The counts of all requests, including routine ones.
    pub traffic: Arc<Traffic>,
}

impl RecentRequests {
    fn lock(&self) -> MutexGuard<'_, [VecDeque<RecentRequest>; 4]> {
        self.lists.lock()
    }

    /// Records a request. If the list for `kind` is full, its oldest request is dropped.
    pub fn add(&self, kind: Kind, mut request: RecentRequest) {
        KIND_NAMES[kind as usize].clone_into(&mut request.kind);
        let RecentRequest {
            principal,
            method,
            path,
            reason,
            ..
        } = &mut request;
        for text in [principal, method, path, reason] {
            text.truncate(text.floor_char_boundary(TEXT_MAX_BYTES));
            text.shrink_to_fit();
        }
        let list = &mut self.lock()[kind as usize];
        list.truncate(KEPT - 1);
        list.push_front(request);
    }

    /// Returns this node's part of the reply to `wanted`.
    pub fn reply(&self, wanted: &ListRequestsRequest) -> RequestList {
        let mut reply = RequestList::default();
        if wanted.by_account {
            let mut all = self.traffic.list();
            all.retain(|one| names::is_actor(&wanted.principal, &one.principal));
            reply.accounts = busiest(all, KEPT + 1);
        } else {
            reply.requests = self.list(wanted);
        }
        reply
    }

    /// Returns the recorded requests that match the filter, newest first.
    fn list(&self, wanted: &ListRequestsRequest) -> Vec<RecentRequest> {
        // Clone the lists, so that request handlers do not wait for the lock while the patterns are matched.
        let all = self.lock().clone().into_iter().flatten();
        newest(all.filter(|one| is_wanted(wanted, one)).collect(), wanted)
    }
}

fn newest(mut requests: Vec<RecentRequest>, wanted: &ListRequestsRequest) -> Vec<RecentRequest> {
    requests.sort_by_key(|one| Reverse(one.unix_ms));
    requests.truncate(limit(wanted));
    requests
}

fn limit(wanted: &ListRequestsRequest) -> usize {
    match wanted.limit as usize {
        0 => LISTED,
        // Allow one entry more than `KEPT`. A client asks for one more entry than it shows, to detect whether the list
        // is truncated.
        limit => limit.min(KEPT + 1),
    }
}

fn is_wanted(wanted: &ListRequestsRequest, one: &RecentRequest) -> bool {
    let matches = |pattern: &str, text: &str| pattern.is_empty() || glob_matches(pattern, text);
    let is_named = |account: &str| names::is_actor(&wanted.principal, account);
    // Hide not-found requests unless a filter is set. They are normal: every push checks for a manifest that does not
    // exist yet.
    let filters = [
        &wanted.principal,
        &wanted.repository,
        &wanted.request_id,
        &wanted.kind,
    ];
    if one.kind == KIND_NAMES[Kind::NotFound as usize] && filters.iter().all(|text| text.is_empty())
    {
        return false;
    }
    // A failed login has no principal, so look for the account name in the failure reason.
    let mut tried = one.reason.split(' ').filter(|word| word.contains(':'));
    (is_named(&one.principal) || (one.principal == "unknown" && tried.any(is_named)))
        && matches(&wanted.repository, &one.repository)
        && ["", &one.request_id].contains(&&*wanted.request_id)
        && ["", &one.kind].contains(&&*wanted.kind)
}

impl Cluster {
    /// Returns the matching recent requests of all reachable nodes. This works without a quorum.
    #[crate::boxed]
    pub async fn requests(
        &self,
        principal: &Principal,
        wanted: &ListRequestsRequest,
    ) -> Result<RequestList> {
        principal.authorize()?;
        if !wanted.kind.is_empty() && !KIND_NAMES.contains(&&*wanted.kind) {
            return Err(
                Invalid(format!("the kind must be one of {}", KIND_NAMES.join(", "))).into(),
            );
        } else if wanted.repository.len().max(wanted.principal.len()) > FILTER_MAX_BYTES {
            return Err(Invalid(format!(
                "the pattern is too long: it may have at most {FILTER_MAX_BYTES} bytes"
            ))
            .into());
        }
        if wanted.by_account
            && ![&wanted.repository, &wanted.request_id, &wanted.kind]
                .iter()
                .all(|text| text.is_empty())
        {
            return Err(Invalid(
                "the busiest accounts can be filtered only by principal".to_owned(),
            )
            .into());
        }
        let mut all = RequestList::default();
        for (node, listed) in self.nodes.requests(wanted).await {
            let Some(listed) = listed else {
                all.unreachable_nodes.push(node.0);
                continue;
            };
            all.accounts.extend(listed.accounts);
            let own = listed.requests.into_iter().filter(|_| !wanted.by_account);
            all.requests.extend(own.map(|one| RecentRequest {
                node_id: node.0,
                ..one
            }));
        }
        all.requests = newest(all.requests, wanted);
        all.accounts = busiest(all.accounts, limit(wanted));
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(unix_ms: u64, principal: &str, reason: &str) -> RecentRequest {
        RecentRequest {
            unix_ms,
            request_id: format!("r{unix_ms}"),
            repository: "shop/api".to_owned(),
            principal: principal.to_owned(),
            reason: reason.to_owned(),
            ..RecentRequest::default()
        }
    }

    #[test]
    fn a_flood_of_refusals_is_bounded_and_displaces_no_failure() {
        let recent = RecentRequests::default();
        recent.add(Kind::Failed, request(1, "user:ann", &"é".repeat(9000)));
        (2..5000).for_each(|time| recent.add(Kind::Refused, request(time, "anonymous", "")));
        assert_eq!(recent.lock().each_ref().map(VecDeque::len), [KEPT, 0, 1, 0]);
        assert_eq!(
            recent.list(&ListRequestsRequest::default())[0].unix_ms,
            4999
        );
        let by_id = ListRequestsRequest {
            request_id: "r1".to_owned(),
            ..ListRequestsRequest::default()
        };
        let [failed] = &recent.list(&by_id)[..] else {
            panic!("not one")
        };
        assert_eq!(
            (&*failed.kind, failed.reason.len()),
            ("failed", TEXT_MAX_BYTES)
        );
    }

    #[test]
    fn only_a_search_lists_what_was_not_found() {
        let recent = RecentRequests::default();
        recent.add(Kind::NotFound, request(1, "user:ann", ""));
        let mut wanted = ListRequestsRequest::default();
        assert_eq!(recent.list(&wanted), []);
        wanted.repository = "shop/api".to_owned();
        assert_eq!(recent.list(&wanted).len(), 1);
    }

    #[test]
    fn a_principal_is_found_by_its_bare_name_and_after_a_failed_login() {
        let recent = RecentRequests::default();
        recent.add(
            Kind::Refused,
            request(1, "robot:ci", "robot:ci needs the role push"),
        );
        recent.add(
            Kind::Refused,
            request(2, "unknown", "the token of robot:ci has expired"),
        );
        recent.add(Kind::Slow, request(3, "user:ann", "about robot:ci"));
        for (principal, repository, found) in [
            ("ci", "", &[2, 1][..]),
            ("robot:*", "shop/*", &[2, 1]),
            ("ann", "shop/api", &[3]),
            ("", "shop", &[]),
        ] {
            let listed = recent.list(&ListRequestsRequest {
                principal: principal.to_owned(),
                repository: repository.to_owned(),
                ..ListRequestsRequest::default()
            });
            assert_eq!(Vec::from_iter(listed.iter().map(|one| one.unix_ms)), found);
        }
    }
}
