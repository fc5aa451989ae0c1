//! Connects `/readyz` and `/metrics` to the parts of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use trust::LiveCredentials;

use crate::fronts::Parts;
use crate::http::{Metrics, Probes, Readiness};
use crate::{metrics, readiness};

/// What a node is to be ready for.
#[derive(Clone, Copy)]
enum Purpose {
    All,
    Pulls,
}

pub(crate) fn of(
    parts: &Parts<'_>,
    stopping: &Arc<AtomicBool>,
    credentials: &LiveCredentials,
) -> Probes {
    Probes {
        ready: readiness_of(parts, stopping, Purpose::All),
        ready_for_pulls: readiness_of(parts, stopping, Purpose::Pulls),
        metrics: metrics_of(parts, credentials),
    }
}

fn metrics_of(parts: &Parts<'_>, credentials: &LiveCredentials) -> Metrics {
    let (raft, registry, blobs) = (
        parts.raft.clone(),
        parts.registry.clone(),
        parts.blobs.clone(),
    );
    let (credentials, tls) = (credentials.clone(), parts.security.tls.clone());
    Arc::new(move || {
        let (raft, registry, blobs) = (raft.clone(), registry.clone(), blobs.clone());
        let (credentials, tls) = (credentials.get(), tls.clone());
        Box::pin(async move {
            metrics::page(
                &raft,
                &registry,
                blobs.as_ref(),
                &credentials,
                tls.as_deref(),
            )
            .await
        })
    })
}

fn readiness_of(parts: &Parts<'_>, stopping: &Arc<AtomicBool>, purpose: Purpose) -> Readiness {
    let (raft, blobs, registry) = (
        parts.raft.clone(),
        parts.blobs.clone(),
        parts.registry.clone(),
    );
    let stopping = stopping.clone();
    Arc::new(move || {
        let (raft, blobs, registry) = (raft.clone(), blobs.clone(), registry.clone());
        let is_stopping = stopping.load(Ordering::Relaxed);
        Box::pin(async move {
            if is_stopping {
                return Err("stopping".to_owned());
            }
            let reason = match purpose {
                Purpose::All => readiness::reason(&raft, &blobs).await,
                Purpose::Pulls => readiness::reason_for_pulls(&raft, &registry),
            };
            reason.or_else(|| registry.alarm()).map_or(Ok(()), Err)
        })
    })
}
