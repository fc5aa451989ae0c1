//! Builds the callbacks that answer `/readyz` and `/metrics` from the node's components.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use oci::{Algorithm, Digest};
use proto::blob::{DownloadCertificate, DownloadState, Downloads};
use runtime::{Job, Shutdown};

use crate::assemble::fronts::Parts;
use crate::config::Config;
use crate::health::balancing::Work;
use crate::health::readiness;
use crate::http::{Probes, Readiness};
use crate::membership::discovery;
use crate::metrics::Collector;

const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);

const OFFER_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn of(parts: &Parts<'_>, stopping: &Arc<AtomicBool>, collector: Collector) -> Probes {
    Probes {
        ready: readiness_of(parts, stopping, Work::All),
        ready_for_pulls: readiness_of(parts, stopping, Work::Pulls),
        metrics: Arc::new(move || {
            let collector = collector.clone();
            Box::pin(async move { collector.text().await })
        }),
    }
}

/// Logs "listening on ..." once the node can accept pushes. Docker's registry logs the same line, and Testcontainers
/// and scripts wait for it.
pub(crate) fn announce(parts: &Parts<'_>, probes: &Probes, work: &Shutdown) {
    let (ready, pending, config) = (
        probes.ready.clone(),
        parts.remotes.pending.clone(),
        parts.config,
    );
    let tls = if config.tls.is_some() { ", tls" } else { "" };
    let line = format!("listening on {}{tls}", config.raw.http.listen);
    let wait = async move {
        while pending.borrow().is_some() || ready().await.is_err() {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        }
        tracing::info!("{line}");
    };
    work.background("announce readiness", wait);
}

/// Starts a job that periodically tells the other nodes whether they may redirect downloads to this node.
pub(crate) fn offer_downloads(parts: &Parts<'_>, probes: &Probes, work: &Shutdown) {
    let (ready, pending) = (
        probes.ready_for_pulls.clone(),
        parts.remotes.pending.clone(),
    );
    let (registry, tls, address) = (
        parts.registry.clone(),
        parts.security.tls.clone(),
        &parts.config.http_advertise,
    );
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{address}");
    let host = address
        .rsplit_once(':')
        .map_or(&**address, |(host, _)| host)
        .trim_matches(['[', ']'])
        .to_owned();
    let (raft, has_proxy) = (parts.raft.clone(), expects_tls_proxy(parts.config));
    let monitor = parts.monitor.clone();
    let mut job = Job::new(work, "offer-downloads", "offer downloads", OFFER_INTERVAL);
    work.background("offer downloads", async move {
        loop {
            let offer = async {
                let is_pending = pending.borrow().is_some();
                let is_departing = monitor.departure.lock().is_some();
                if has_proxy {
                    registry.note_tls_proxy();
                }
                registry.offer_downloads(Downloads {
                    url: url.clone(),
                    is_ready: !is_pending
                        && !is_departing
                        && ready().await.is_ok()
                        && monitor.sickness_for_pulls().is_none(),
                    lacks_name: tls.as_ref().is_some_and(|tls| !tls.is_valid_for(&host)),
                    state: Some(DownloadState {
                        is_behind: !raft.can_serve(),
                        ..DownloadState::default()
                    }),
                    certificate: tls.as_deref().and_then(offered_certificate),
                });
            };
            job.observe(offer).await;
        }
    });
}

/// Returns true if the configuration implies a proxy that terminates TLS. A load balancer that uses the PROXY protocol
/// may or may not terminate TLS. That case can only be detected from its requests.
fn expects_tls_proxy(config: &Config) -> bool {
    if config.tls.is_some() {
        !config.trusted_proxies.is_empty() && !config.raw.http.proxy_protocol
    } else {
        config.origin().starts_with("https:")
    }
}

fn offered_certificate(tls: &tls::Tls) -> Option<DownloadCertificate> {
    let (leaf, (issuer, is_public)) = tls.certificate().zip(tls.issuer())?;
    Some(DownloadCertificate {
        issuer: format!("{:.16}", Digest::of(Algorithm::Sha256, &issuer).hex()),
        is_public,
        not_before_ms: leaf.not_before_ms,
        not_after_ms: leaf.not_after_ms,
    })
}

fn readiness_of(parts: &Parts<'_>, stopping: &Arc<AtomicBool>, work: Work) -> Readiness {
    let (monitor, stopping) = (parts.monitor.clone(), stopping.clone());
    let finding = parts.membership.finding.clone();
    // A pod gets stricter checks for pulls, because the Helm chart uses that readiness probe, and the probe also
    // decides when Kubernetes may stop the next pod.
    let is_pod = parts.config.is_pod();
    Arc::new(move || {
        let found = finding
            .borrow()
            .as_ref()
            .map(|found| format!("{}; ", found.describe()));
        let (monitor, is_stopping) = (monitor.clone(), stopping.load(Ordering::Relaxed));
        let expulsion = discovery::expulsion(&finding);
        Box::pin(async move {
            if is_stopping {
                return Err("stopping".to_owned());
            } else if let Some(reason) = expulsion {
                return Err(reason);
            }
            let reason = match work {
                Work::All => monitor.unready_reason(&monitor.assess().await),
                Work::Pulls => readiness::reason_for_pulls(&monitor.raft, &monitor.registry)
                    .or_else(|| is_pod.then(|| monitor.sickness_for_pulls()).flatten()),
            };
            reason
                .map(|reason| found.unwrap_or_default() + &reason)
                .or_else(&monitor.setup)
                .map_or(Ok(()), Err)
        })
    })
}
