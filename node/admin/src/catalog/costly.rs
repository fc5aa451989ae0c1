//! Caches the reports that read the whole registry, so that the UI's pages load quickly in a large registry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::view::MetadataView;
use metadata::{log, query};
use parking_lot::Mutex;
use runtime::Age as _;
use tokio::sync::Notify;

use super::Catalog;
use crate::{Principal, Result};

/// A registry with fewer manifests gets every report computed on request.
const LARGE_MANIFESTS: u64 = 2000;
const RENEW_INTERVAL: Duration = Duration::from_mins(10);
/// A report that could not be renewed for this long is not shown.
const AGE_MAX: Duration = Duration::from_mins(20);
/// A report is renewed until nobody has asked for it for this long.
const UNUSED_MAX: Duration = Duration::from_hours(8 * 24);
/// After a renewal, the node pauses for this many times as long as it took.
const PAUSE_FACTOR: u32 = 4;

/// How current a report must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accuracy {
    /// The report is computed now.
    Exact,
    /// In a large registry, an earlier report may be returned.
    Recent,
}

/// A report, with the Unix time in milliseconds at which it was computed. The time is `None` if the report is current.
pub type Dated<T> = (T, Option<u64>);

type Query<T> = fn(&dyn MetadataView) -> Result<T>;

struct Kept<T> {
    report: Arc<T>,
    unix_ms: u64,
    /// The value of [`log::activity`] in the state that the report describes.
    activity: u64,
    checked: Instant,
}

/// A cached report that is refreshed in the background.
pub(super) struct Costly<T> {
    kept: Mutex<Option<Kept<T>>>,
    /// The time of the last request. It is `None` while no task renews the report.
    asked: Mutex<Option<Instant>>,
    is_outdated: Notify,
}

impl<T> Default for Costly<T> {
    fn default() -> Self {
        Costly {
            kept: Mutex::default(),
            asked: Mutex::default(),
            is_outdated: Notify::new(),
        }
    }
}

impl<T> Costly<T> {
    /// Returns the cached report, after recomputing it if the state has changed.
    fn renew(&self, view: &dyn MetadataView, query: Query<T>, unix_ms: u64) -> Result<Arc<T>> {
        let (activity, checked) = (log::activity(view)?, runtime::now());
        if let Some(kept) = self
            .kept
            .lock()
            .as_mut()
            .filter(|kept| kept.activity == activity)
        {
            (kept.checked, kept.unix_ms) = (checked, unix_ms);
            return Ok(kept.report.clone());
        }
        let report = Arc::new(query(view)?);
        *self.kept.lock() = Some(Kept {
            report: report.clone(),
            unix_ms,
            activity,
            checked,
        });
        Ok(report)
    }
}

impl Accuracy {
    pub(super) fn is_exact(self, view: &dyn MetadataView) -> Result<bool> {
        Ok(self == Accuracy::Exact || query::stats(view)?.manifests < LARGE_MANIFESTS)
    }
}

impl Catalog {
    /// Returns the result of `query`, which must be the same function in every call for one `costly`.
    pub(super) async fn costly<T: Send + Sync + 'static>(
        &self,
        principal: &Principal,
        (costly, query): (&Arc<Costly<T>>, Query<T>),
        accuracy: Accuracy,
    ) -> Result<Dated<Arc<T>>> {
        let (catalog, costly) = (self.clone(), costly.clone());
        self.read(principal, move |view| {
            if accuracy.is_exact(view)? {
                return Ok((Arc::new(query(view)?), None));
            }
            if costly.asked.lock().replace(runtime::now()).is_none() {
                let renewing = catalog.clone().keep_renewing(costly.clone(), query);
                catalog.admin.work.background("renew a report", renewing);
            }
            let activity = log::activity(view)?;
            if let Some(kept) = costly
                .kept
                .lock()
                .as_ref()
                .filter(|kept| kept.checked.age() < AGE_MAX)
            {
                let dated = (kept.activity != activity).then_some(kept.unix_ms);
                dated.inspect(|_| costly.is_outdated.notify_one());
                return Ok((kept.report.clone(), dated));
            }
            Ok((costly.renew(view, query, catalog.admin.now_ms())?, None))
        })
        .await
    }

    async fn keep_renewing<T: Send + Sync + 'static>(
        self,
        costly: Arc<Costly<T>>,
        query: Query<T>,
    ) {
        loop {
            drop(tokio::time::timeout(RENEW_INTERVAL, costly.is_outdated.notified()).await);
            if costly
                .asked
                .lock()
                .take_if(|asked| asked.age() > UNUSED_MAX)
                .is_some()
            {
                *costly.kept.lock() = None;
                return;
            }
            let (started, own, now_ms) = (runtime::now(), costly.clone(), self.admin.now_ms());
            // Errors are ignored here. The cached report eventually expires, and the next request then gets the error.
            drop(
                self.admin
                    .scan(move |view| own.renew(view, query, now_ms))
                    .await,
            );
            tokio::time::sleep(started.age() * PAUSE_FACTOR).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use fixture::Fixture;

    use super::*;

    #[tokio::test]
    async fn only_a_large_registry_gets_an_earlier_report_and_learns_its_time() {
        let fixture = Fixture::default();
        let (catalog, costly) = (
            Catalog::new(crate::tests::start(&fixture), fixture.registry()),
            Arc::default(),
        );
        let count = async |accuracy| {
            let query: Query<u64> = |view| Ok(query::stats(view)?.manifests);
            let (count, dated) = catalog
                .costly(&Principal::Operator, (&costly, query), accuracy)
                .await
                .unwrap();
            (*count, dated)
        };
        let push = |number: u64| {
            fixture
                .images
                .push(fixture.images.image(&number.to_string(), &[], &[]))
        };
        for number in 1..=LARGE_MANIFESTS {
            push(number);
            if number < 3 || number == LARGE_MANIFESTS {
                assert_eq!(count(Accuracy::Recent).await, (number, None));
            }
        }
        push(0);
        assert_eq!(count(Accuracy::Exact).await, (LARGE_MANIFESTS + 1, None));
        assert_eq!(
            count(Accuracy::Recent).await,
            (LARGE_MANIFESTS, Some(fixture.now_ms()))
        );
        let renewed =
            async { while count(Accuracy::Recent).await != (LARGE_MANIFESTS + 1, None) {} };
        tokio::time::timeout(Duration::from_secs(60), renewed)
            .await
            .unwrap();
    }
}
