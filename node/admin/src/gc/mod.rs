//! Garbage collection for administrators who log in.

pub mod replies;

use std::sync::Arc;

use metadata::resource::Invalid;
use oci::Digest;
use proto::admin::{GcCandidate, GcRound, GcStatusReply};
use registry::Registry;
use registry::gc::GcError;
use serde::Serialize;
use utoipa::ToSchema;

use crate::cluster::Nodes;
use crate::{Admin, Principal, Result};

const PAGE: usize = 100;

/// A page of a dry run.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DryRun {
    /// What will be collected, step by step, oldest first.
    pub candidates: Vec<GcCandidate>,
    /// `after` for the next page; absent at the end.
    pub next: Option<String>,
    /// Log time, to compare `due_ms` with.
    pub now_ms: u64,
}

/// One node's service. Clones share everything.
#[derive(Clone)]
pub struct GarbageCollection {
    admin: Admin,
    registry: Arc<Registry>,
    nodes: Arc<dyn Nodes>,
}

impl GarbageCollection {
    /// A service over the registry of this node.
    pub fn new(admin: Admin, registry: Arc<Registry>, nodes: Arc<dyn Nodes>) -> GarbageCollection {
        GarbageCollection {
            admin,
            registry,
            nodes,
        }
    }

    /// Totals of the cluster, and the settings and rounds of this node.
    #[crate::boxed]
    pub async fn status(&self, principal: &Principal) -> Result<GcStatusReply> {
        principal.authorize()?;
        Ok(replies::status_reply(self.registry.gc_status().await?))
    }

    /// Changes nothing.
    #[crate::boxed]
    pub async fn dry_run(&self, principal: &Principal, after: Option<&str>) -> Result<DryRun> {
        principal.authorize()?;
        let after = after
            .map(hex::decode)
            .transpose()
            .map_err(|_| Invalid("after is not what a page returned".to_owned()))?;
        let listed = self.registry.gc_candidates(after.as_deref(), PAGE).await?;
        Ok(DryRun {
            candidates: listed.items.into_iter().map(replies::candidate).collect(),
            next: listed.next.map(hex::encode),
            now_ms: listed.now.0,
        })
    }

    /// Collects what is due now.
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

    /// Pauses collection on every node, for a reason.
    #[crate::boxed]
    pub async fn pause(&self, principal: &Principal, reason: &str) -> Result<()> {
        principal.authorize()?;
        Ok(self.registry.gc_pause(reason, principal.name()).await?)
    }

    /// Lets collection continue.
    #[crate::boxed]
    pub async fn resume(&self, principal: &Principal) -> Result<()> {
        principal.authorize()?;
        Ok(self.registry.gc_resume(principal.name()).await?)
    }

    /// Why a blob or manifest is kept, or when it went, in sentences.
    #[crate::boxed]
    pub async fn explain(&self, principal: &Principal, digest: &str) -> Result<Vec<String>> {
        principal.authorize()?;
        Ok(self
            .registry
            .gc_explain(&Digest::parse(digest.trim())?)
            .await?
            .lines)
    }
}
