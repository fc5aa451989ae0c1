//! Lets administrators and operators inspect, run and pause garbage collection.

mod explain;
pub mod replies;

use std::sync::Arc;

use metadata::resource::Invalid;
use oci::Digest;
use proto::admin::{GcCandidate, GcDryRunReply, GcExplainReply, GcRound, GcStatusReply};
use registry::Registry;
use registry::gc::GcError;
use serde::Serialize;
use utoipa::ToSchema;

use crate::cluster::Nodes;
use crate::{Admin, Principal, Result};

const PAGE: usize = 100;

/// One page of the results of a garbage collection dry run.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DryRun {
    /// The objects that will be collected, grouped by collection step, oldest first.
    pub candidates: Vec<GcCandidate>,
    /// The value to pass as `after` to get the next page. Absent on the last page.
    pub next: Option<String>,
    /// The current time on the cluster's replicated clock (log time), which each candidate's `due_ms` also uses.
    pub now_ms: u64,
}

/// The service that administers garbage collection. Clones share the same state.
#[derive(Clone)]
pub struct GarbageCollection {
    admin: Admin,
    registry: Arc<Registry>,
    nodes: Arc<dyn Nodes>,
}

impl GarbageCollection {
    /// Creates the service for this node's registry.
    pub fn new(admin: Admin, registry: Arc<Registry>, nodes: Arc<dyn Nodes>) -> GarbageCollection {
        GarbageCollection {
            admin,
            registry,
            nodes,
        }
    }

    /// Returns the cluster's garbage collection totals, along with this node's settings and its most recent round.
    #[crate::boxed]
    pub async fn status(&self, principal: &Principal) -> Result<GcStatusReply> {
        principal.authorize()?;
        Ok(replies::status_reply(self.registry.gc_status().await?))
    }

    /// Returns a page of the objects that garbage collection will remove, without changing anything.
    #[crate::boxed]
    pub async fn dry_run(&self, principal: &Principal, after: Option<&str>) -> Result<DryRun> {
        principal.authorize()?;
        let after = after.map(hex::decode).transpose().map_err(|_| {
            Invalid(
                "the `after` parameter is not a valid cursor; use the `next` value of the \
                 previous page"
                    .to_owned(),
            )
        })?;
        let page = self.candidates(principal, after.as_deref(), PAGE).await?;
        Ok(DryRun {
            candidates: page.candidates,
            next: (!page.next.is_empty()).then(|| hex::encode(page.next)),
            now_ms: page.now_ms,
        })
    }

    /// Like [`GarbageCollection::dry_run`], but with a binary cursor and at most `limit` candidates.
    #[crate::boxed]
    pub async fn candidates(
        &self,
        principal: &Principal,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<GcDryRunReply> {
        principal.authorize()?;
        let listed = self.registry.gc_candidates(after, limit).await?;
        Ok(GcDryRunReply {
            candidates: listed.items.into_iter().map(replies::candidate).collect(),
            next: listed.next.unwrap_or_default().into(),
            now_ms: listed.now.0,
        })
    }

    /// Runs one round of garbage collection on the leader now.
    #[crate::boxed]
    pub async fn run(&self, principal: &Principal) -> Result<GcRound> {
        principal.authorize()?;
        let (service, principal) = (self.clone(), principal.clone());
        let run = async move {
            let round = match service.registry.gc_run().await {
                Err(GcError::NotLeader) => service.nodes.collect_on_leader().await?,
                round => replies::round_reply(round?),
            };
            service.admin.record(&principal, "gc.run", "", "").await;
            Ok(round)
        };
        self.admin.tracked(run).await
    }

    /// Runs a round that another node has forwarded, and fails if this node no longer leads. `is_audited` is true if
    /// that node writes the audit event.
    #[crate::boxed]
    pub async fn run_forwarded(&self, principal: &Principal, is_audited: bool) -> Result<GcRound> {
        principal.authorize()?;
        let round = self.registry.gc_run().await?;
        if !is_audited {
            self.admin.record(principal, "gc.run", "", "").await;
        }
        Ok(replies::round_reply(round))
    }

    /// Pauses garbage collection on every node, and records `reason` for status reports.
    #[crate::boxed]
    pub async fn pause(&self, principal: &Principal, reason: &str) -> Result<()> {
        principal.authorize()?;
        Ok(self.registry.gc_pause(reason, principal.name()).await?)
    }

    /// Resumes garbage collection after a pause.
    #[crate::boxed]
    pub async fn resume(&self, principal: &Principal) -> Result<()> {
        principal.authorize()?;
        Ok(self.registry.gc_resume(principal.name()).await?)
    }

    /// Explains why a blob or manifest is kept, or when it was deleted, and describes this node's copy of it.
    #[crate::boxed]
    pub async fn explain(&self, principal: &Principal, digest: &str) -> Result<GcExplainReply> {
        principal.authorize()?;
        let digest = Digest::parse(digest.trim())?;
        let explanation = self.registry.gc_explain(&digest).await?;
        let local = self.registry.local_copy(&digest).await?;
        Ok(explain::explain_reply(explanation, local))
    }
}
