//! Collects what keeps this node from serving or from taking pushes, for its status.

use std::sync::Arc;

use access::{Access, Mode};
use admin::Admin;
use metadata::ids::NodeId;
use proto::admin::Findings;
use registry::Registry;
use storage::blob::BlobHealth;
use tls::Tls;

use crate::takeover::Pending;

#[derive(Clone)]
pub(crate) struct Checks {
    pub(crate) node: NodeId,
    pub(crate) admin: Admin,
    pub(crate) autopilot: Arc<autopilot::Autopilot>,
    pub(crate) access: Arc<Access>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) pending: Pending,
}

impl Checks {
    /// Adds the reasons of `/readyz` that lie above consensus and the disk.
    pub(crate) fn not_ready(&self, below: Option<String>) -> Option<String> {
        let awaits_logins = matches!(self.access.mode(), Ok(Mode::Pending));
        let pending = self.pending.borrow().clone();
        // A node that waits for its bucket has no quorum for that reason.
        [pending, below]
            .into_iter()
            .flatten()
            .reduce(|cause, effect| format!("{cause}; {effect}"))
            .or_else(|| self.registry.alarm())
            .or_else(|| awaits_logins.then(|| crate::http::PENDING.to_owned()))
    }

    pub(crate) async fn findings(&self) -> Findings {
        let node = self.node;
        let (findings, repair) = tokio::join!(
            self.admin.findings(&self.registry),
            self.registry.repair_status()
        );
        let mut findings = findings.unwrap_or_else(|error| Findings {
            problems: vec![format!("node {node} failed to check itself: {error}")],
            ..Findings::default()
        });
        findings.problems.extend(self.autopilot.lost_majority());
        findings.warnings = self.autopilot.warnings();
        // A cache makes room when a push needs it.
        if repair.is_ok_and(|repair| repair.health == BlobHealth::Full)
            && self
                .registry
                .cache_status()
                .is_none_or(|cache| cache.blobs == 0)
        {
            findings
                .problems
                .push(format!("node {node} takes no pushes: its disk is full"));
        }
        let is_unusable = |tls: &Arc<Tls>| {
            tls.certificate()
                .is_none_or(|leaf| leaf.not_after_ms < self.access.clock().unix_ms())
        };
        if self.tls.as_ref().is_some_and(is_unusable) {
            findings.problems.push(format!(
                "node {node} serves no client: its TLS certificate is missing or has expired"
            ));
        }
        findings
    }
}
