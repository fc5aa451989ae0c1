//! Connects `/readyz` and `/metrics` to the parts of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::fronts::Parts;
use crate::http::{Probes, Readiness};
use crate::metrics::Collector;
use crate::readiness;

/// What a node is to be ready for.
#[derive(Clone, Copy)]
enum Purpose {
    All,
    Pulls,
}

pub(crate) fn of(parts: &Parts<'_>, stopping: &Arc<AtomicBool>, collector: Collector) -> Probes {
    Probes {
        ready: readiness_of(parts, stopping, Purpose::All),
        ready_for_pulls: readiness_of(parts, stopping, Purpose::Pulls),
        metrics: Arc::new(move || {
            let collector = collector.clone();
            Box::pin(async move { collector.text().await })
        }),
    }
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
