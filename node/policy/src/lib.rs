//! The policies that run outside the Raft state machine: retention, vulnerability scans, signature verification, and
//! refusing pulls because of scans, signatures and blocks. Immutable tags and quotas are enforced by `metadata::apply`.
//!
//! This crate must not depend on HTTP servers, gRPC, Raft or authentication.

mod attachments;
pub mod block;
mod class;
mod error;
mod exceptions;
mod forecast;
mod gate;
mod platforms;
mod pulls;
pub mod retention;
pub mod scan;
pub mod signature;

use std::sync::Arc;
use std::time::Duration;

use metadata::command::Command;
use metadata::policy::{QuotaUsages, Quotas, quota_id};
use metadata::view::{MetadataView, ViewError};
use metadata::{log, resource};
use registry::content::{Local, Result};
use runtime::{Clock, Job, Live, Shutdown};

pub use error::PolicyError;
pub use exceptions::{Action, Login, ManifestRequest};
pub use forecast::Forecast;
pub use gate::{Pull, Requester, Rules};

const QUOTA_INTERVAL: Duration = Duration::from_secs(5);

/// The policy settings from the node's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The interval between scheduled retention runs. If it is zero, retention runs only on request.
    pub retention_interval: Duration,
    /// The interval at which this node writes its pull counts and times to the log.
    pub pull_interval: Duration,
    /// The scanner's settings, or `None` if this node has no scanner.
    pub scanner: Option<scan::ScannerOptions>,
}

/// The service that applies the retention, scan and signature rules on this node.
pub struct Policies {
    local: Local,
    cache: Arc<mirror::cache::Cache>,
    options: Live<Options>,
    clock: Clock,
    gates: gate::State,
    pulls: pulls::State,
    /// The simulated state, if this instance was created by [`Policies::assuming`] to predict the effects of a change.
    assumed: Option<registry::content::Assumed>,
}

impl Policies {
    /// Creates the service and starts its background tasks, which run until `work` shuts down.
    pub fn start(
        local: Local,
        cache: Arc<mirror::cache::Cache>,
        options: impl Into<Live<Options>>,
        work: &Shutdown,
    ) -> Arc<Policies> {
        let policies = Arc::new(Policies {
            local,
            cache,
            options: options.into(),
            clock: work.clock().clone(),
            gates: gate::State::default(),
            pulls: pulls::State::default(),
            assumed: None,
        });
        work.background("record pulls", policies.clone().record_pulls(work.clone()));
        work.background("record first pulls", policies.clone().record_first_pulls());
        let last_pulls = policies.clone().record_last_pulls(work.clone());
        drop(work.spawn("record last pulls", last_pulls));
        work.background(
            "count quotas",
            policies.clone().resume_counting(work.clone()),
        );
        work.background(
            "apply retention",
            policies.clone().retain_on_schedule(work.clone()),
        );
        work.background("scan images", policies.clone().scan_forever(work.clone()));
        work.background(
            "report expired allowances",
            policies.clone().announce_expiries_forever(work.clone()),
        );
        policies
    }

    /// Returns true if a scanner is configured on this node.
    pub fn has_scanner(&self) -> bool {
        self.options.get().scanner.is_some()
    }

    /// Returns the interval at which this node writes its pulls to the log.
    pub fn pull_interval(&self) -> Duration {
        self.options.get().pull_interval
    }

    /// Returns the image in this registry that holds the scanner's vulnerability database, if one is configured.
    pub fn scan_database(&self) -> Option<(oci::RepositoryName, oci::Reference)> {
        self.options.get().scanner.as_ref()?.database.clone()
    }

    /// Computes the initial usage of new quotas, and deletes the usage records of removed quotas.
    pub async fn count_quotas(&self) -> Result<()> {
        loop {
            let pending = self.local.scan(unsettled_quotas).await?;
            if pending.is_empty() {
                return Ok(());
            }
            let steps = pending
                .into_iter()
                .take(64)
                .map(|id| self.local.propose(Command::CountQuota(id)));
            futures::future::try_join_all(steps).await?;
        }
    }

    /// Periodically finishes any quota counting that was interrupted, for example by a node failure.
    async fn resume_counting(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "quotas", "count a quota", QUOTA_INTERVAL)
            .on_leader(log::leading(&self.local.log));
        loop {
            job.run(self.count_quotas()).await;
        }
    }
}

fn unsettled_quotas(view: &dyn MetadataView) -> std::result::Result<Vec<String>, ViewError> {
    let mut ids = Vec::new();
    for usage in resource::list::<QuotaUsages>(view, "", None, usize::MAX)? {
        if !usage.body.is_counted
            || resource::get::<Quotas>(view, &usage.body.repositories)?
                .is_none_or(|quota| quota_id(&quota) != usage.name)
        {
            ids.push(usage.name);
        }
    }
    Ok(ids)
}
