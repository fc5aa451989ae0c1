//! The policies that need more than the log: retention, vulnerability scans, signatures, and the pulls that they refuse.
//! Immutable tags and quotas are decided by `metadata::apply`.
//!
//! This crate must not know HTTP servers, gRPC, Raft or who is logged in.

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
use mirror::{Local, Result};
use runtime::{Clock, Job, Shutdown};

pub use error::PolicyError;
pub use exceptions::{Action, Login, ManifestRequest};
pub use forecast::Forecast;
pub use gate::{Pull, Requester, Rules};

const QUOTA_INTERVAL: Duration = Duration::from_secs(5);

/// What the node's configuration decides.
#[derive(Clone, Debug)]
pub struct Options {
    /// Between two runs of the retention rules; zero: only on request.
    pub retention_interval: Duration,
    /// Between two log entries that record this node's pulls.
    pub pull_interval: Duration,
    /// `None`: this node does not scan.
    pub scanner: Option<scan::ScannerOptions>,
}

/// One node's policy service.
pub struct Policies {
    local: Local,
    cache: Arc<mirror::cache::Cache>,
    options: Options,
    clock: Clock,
    gates: gate::State,
    pulls: pulls::State,
    /// Set where the service only answers for a state that a trial has.
    assumed: Option<mirror::Assumed>,
}

impl Policies {
    /// Starts the service, and its background tasks until `work` closes.
    pub fn start(
        local: Local,
        cache: Arc<mirror::cache::Cache>,
        options: Options,
        work: &Shutdown,
    ) -> Arc<Policies> {
        let policies = Arc::new(Policies {
            local,
            cache,
            options,
            clock: work.clock().clone(),
            gates: gate::State::default(),
            pulls: pulls::State::default(),
            assumed: None,
        });
        work.background("record pulls", policies.clone().record_pulls(work.clone()));
        work.background(
            "count quotas",
            policies.clone().resume_counting(work.clone()),
        );
        work.background(
            "apply retention",
            policies.clone().retain_on_schedule(work.clone()),
        );
        work.background("scan images", policies.clone().scan_forever(work.clone()));
        policies
    }

    /// Whether this node would scan if it led.
    pub fn has_scanner(&self) -> bool {
        self.options.scanner.is_some()
    }

    /// The image in this registry that the scanner takes its database from.
    pub fn scan_database(&self) -> Option<&(oci::RepositoryName, oci::Reference)> {
        self.options.scanner.as_ref()?.database.as_ref()
    }

    /// Counts what was stored before new quotas, and forgets removed ones.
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

    /// Continues where a node that failed has stopped.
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
