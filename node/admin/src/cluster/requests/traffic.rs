//! Counts each account's requests of the last minutes, in memory.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::admin::AccountTraffic;

const WINDOW: Duration = Duration::from_mins(5);
/// The counts are kept in slices of this length, so that old requests can be dropped.
const SLICE: Duration = Duration::from_mins(1);
const ACCOUNTS_MAX: usize = 10_000;

/// The numbers of requests, of received bytes and of sent bytes.
type Counts = [u64; 3];
type Slice = (Instant, HashMap<Box<str>, Counts>);

/// The traffic of one node, newest slice first.
#[derive(Default)]
pub struct Traffic(Mutex<VecDeque<Slice>>);

impl Traffic {
    /// Counts a request that has ended.
    pub fn count(&self, principal: &str, received_bytes: u64, sent_bytes: u64) {
        let (now, mut slices) = (runtime::now(), self.0.lock());
        if slices
            .front()
            .is_none_or(|(start, _)| now >= *start + SLICE)
        {
            slices.retain(|(start, _)| now < *start + WINDOW);
            slices.push_front((now, HashMap::new()));
        }
        let accounts = &mut slices[0].1;
        if let Some([requests, received, sent]) = accounts.get_mut(principal) {
            (*requests, *received, *sent) = (
                *requests + 1,
                *received + received_bytes,
                *sent + sent_bytes,
            );
        } else if accounts.len() < ACCOUNTS_MAX {
            accounts.insert(principal.into(), [1, received_bytes, sent_bytes]);
        }
    }

    /// Returns the counts of each slice in the window. An account may appear more than once.
    pub(super) fn list(&self) -> Vec<AccountTraffic> {
        let (now, slices) = (runtime::now(), self.0.lock().clone());
        let recent = slices
            .into_iter()
            .filter(|(start, _)| now < *start + WINDOW);
        let shown = |(principal, [requests, received_bytes, sent_bytes]): (Box<str>, Counts)| {
            AccountTraffic {
                principal: principal.into(),
                requests,
                received_bytes,
                sent_bytes,
            }
        };
        recent
            .flat_map(|(_, accounts)| accounts)
            .map(shown)
            .collect()
    }
}

/// Adds up the counts of each account, and returns the `limit` accounts with the most requests.
pub(super) fn busiest(mut all: Vec<AccountTraffic>, limit: usize) -> Vec<AccountTraffic> {
    all.sort_by(|a, b| a.principal.cmp(&b.principal));
    all.dedup_by(|next, sum| {
        let is_same = next.principal == sum.principal;
        if is_same {
            sum.requests += next.requests;
            sum.received_bytes += next.received_bytes;
            sum.sent_bytes += next.sent_bytes;
        }
        is_same
    });
    all.sort_by_key(|one| std::cmp::Reverse(one.requests));
    all.truncate(limit);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_count_for_five_minutes() {
        let traffic = Traffic::default();
        let busiest = || {
            Vec::from_iter(
                busiest(traffic.list(), 9)
                    .into_iter()
                    .map(|one| (one.principal, one.requests, one.sent_bytes)),
            )
        };
        traffic.count("user:ann", 0, 1);
        for _ in 0..4 {
            traffic.count("robot:ci", 1, 10);
            tokio::time::advance(SLICE).await;
        }
        assert_eq!(
            busiest(),
            [
                ("robot:ci".to_owned(), 4, 40),
                ("user:ann".to_owned(), 1, 1)
            ]
        );
        tokio::time::advance(SLICE).await;
        assert_eq!(busiest(), [("robot:ci".to_owned(), 3, 30)]);
    }
}
