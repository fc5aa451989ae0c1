//! Collects the problems and warnings in this node's status, such as the reasons why it cannot serve pulls or pushes.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use access::{Access, Mode};
use admin::Admin;
use consensus::Stranger;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use metadata::placement::DomainKind;
use proto::admin::{Findings, StopCheck, Survival, ZoneSurvival};
use registry::Registry;
use replication::obstacles::Obstacle;
use tls::Tls;
use trust::x509::Certificate;
use trust::{LiveCredentials, pem};

use crate::health::stop_check::StopRule;
use crate::health::survey::Survey;
use crate::host::{address, expiry};
use crate::http::Pending;

pub(crate) const LOST_AUTHORITY: &str = "the CA that clients trust is encrypted with another cluster secret; put that \
    secret back, or replace the CA with `clusterctl certs ca --rotate`";

const SKEW_WARNING_MS: u64 = 5_000;
/// The clock skew that counts as a problem rather than a warning. Bearer tokens only last for minutes, so nodes may
/// then reject each other's tokens.
const SKEW_PROBLEM_MS: u64 = 60_000;

fn note_skew(findings: &mut Findings, node: NodeId, skew_ms: i64) {
    let lines = match skew_ms.unsigned_abs() {
        0..SKEW_WARNING_MS => return,
        SKEW_WARNING_MS..SKEW_PROBLEM_MS => &mut findings.warnings,
        _ => &mut findings.problems,
    };
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    lines.push(format!(
        "clock skew: node {node} is {} s {direction} the leader; check NTP on both nodes",
        skew_ms.unsigned_abs() / 1000
    ));
}

fn note_stranger(findings: &mut Findings, stranger: &Stranger, keeps_calling: bool) {
    let line = match stranger {
        Stranger::Forgotten { node, address } => format!(
            "the machine at {address} claims to be node {node}, but this cluster does not know it as a \
             member. That machine fences itself (stops serving), and can rejoin with an empty data directory"
        ),
        Stranger::Rival { node, cluster_id } => format!(
            "node {node} of another cluster, {cluster_id}, is running and sends requests to this \
             cluster as if it were a member; stop that node, or rejoin it with an empty data \
             directory"
        ),
    };
    // Only a node of another cluster that is still sending requests is a problem. An unknown node is just a warning,
    // because it stays listed long after it has stopped serving.
    let lines = if keeps_calling && matches!(stranger, Stranger::Rival { .. }) {
        &mut findings.problems
    } else {
        &mut findings.warnings
    };
    lines.push(input::printable(&line).to_string());
}

#[derive(Clone)]
pub(crate) struct Checks {
    pub(crate) raft: Arc<consensus::RaftNode>,
    pub(crate) admin: Admin,
    pub(crate) autopilot: Arc<autopilot::Autopilot>,
    pub(crate) finding: tokio::sync::watch::Receiver<Option<crate::membership::discovery::Finding>>,
    pub(crate) access: Arc<Access>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) disks: crate::health::disks::Disks,
    pub(crate) monitor: Arc<crate::health::monitor::Monitor>,
    /// The number of pods that the Helm chart has configured, or zero outside Kubernetes.
    pub(crate) pods: usize,
    /// The gRPC address that this node advertises.
    pub(crate) grpc_address: String,
    pub(crate) grpc_listen: String,
    pub(crate) proxies: crate::http::Proxies,
    /// This is `None` if the operator has chosen whom the node serves without a login.
    pub(crate) refused: Option<crate::http::LastRefused>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) tls_hosts: String,
    pub(crate) compared_settings: Vec<crate::config::compared::Compared>,
    /// True if the HTTPS certificate comes from `tls.certificate_file`.
    pub(crate) has_certificate_file: bool,
    pub(crate) credentials: LiveCredentials,
    /// The warnings about this node's configuration. Each continues a sentence that begins with the node's name.
    pub(crate) config_warnings: Vec<String>,
    pub(crate) live: runtime::Live<crate::config::Config>,
    pub(crate) pending: Pending,
    /// This node's Raft timeouts as text, to be reported in [`proto::admin::StatusReply`].
    pub(crate) raft_timeouts: String,
}

impl Checks {
    /// Returns the reason why this node is not ready, or `None` if it is ready. Besides `obstacles`, it considers other
    /// causes, such as an unfinished startup step or a registry alarm.
    pub(crate) fn not_ready(&self, obstacles: &[Obstacle]) -> Option<String> {
        let below = self.monitor.unready_reason(obstacles);
        let awaits_logins = matches!(self.access.mode(), Ok(Mode::Pending));
        let pending = self.pending.borrow().clone();
        let found = below.as_ref().and(
            self.finding
                .borrow()
                .as_ref()
                .map(crate::membership::discovery::Finding::describe),
        );
        // List causes before their effects. For example, a node has no quorum while it waits for its bucket.
        [pending, found, below]
            .into_iter()
            .flatten()
            .reduce(|cause, effect| format!("{cause}; {effect}"))
            .or_else(|| self.registry.alarm())
            .or_else(|| self.access.token_obstacle())
            .or_else(|| awaits_logins.then(|| crate::http::PENDING.to_owned()))
    }

    fn note_ldap(&self, findings: &mut Findings, node: NodeId) {
        if let Some(cause) = self.access.ldap_refusal() {
            (findings.problems).push(format!("LDAP logins fail on node {node}: {cause}"));
        } else if let Some(cause) = self.access.ldap_failure() {
            findings.warnings.push(format!(
                "the last LDAP query of node {node} failed; check ldap.url, ldap.user_base and ldap.group_base: {cause:.200}"
            ));
        }
    }

    fn note_authority(&self, findings: &mut Findings) {
        if self.tls_hosts.is_empty() {
            return;
        }
        let authority = tls::Authority(self.access.vault().clone());
        if matches!(authority.is_lost(), Ok(true)) {
            let node = self.raft.node_id();
            findings
                .problems
                .push(format!("node {node}: {LOST_AUTHORITY}"));
        } else if let Ok(Some(end_ms)) = authority.overlap_end_ms(self.access.clock().unix_ms()) {
            let end = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(end_ms));
            findings.cluster_warnings.push(format!(
                "the CA was rotated; clients must trust the new CA by {end}. `clusterctl certs \
                 ca` prints its certificate"
            ));
        }
    }

    /// Reports whether the cluster can survive the loss of a region. Returns `None` if the cluster has fewer than two
    /// regions, or if the state cannot be read. `findings` reports an unreadable state.
    pub(crate) async fn survival(&self) -> Option<Survival> {
        let voters = self.raft.status().voter_sets.pop()?;
        self.admin.survival(&self.registry, &voters).await.ok()?
    }

    /// Reports whether the cluster can survive the loss of a zone. Returns `None` if no voter or spare has a zone, or if
    /// the state cannot be read.
    pub(crate) async fn zone_survival(&self) -> Option<ZoneSurvival> {
        let voters = self.raft.status().voter_sets.pop()?;
        self.admin
            .zone_survival(&self.registry, &voters)
            .await
            .ok()?
    }

    /// Counts the reasons why the cluster could not survive the loss of a domain of this kind: first those that the
    /// operator has chosen to accept, then the unexpected ones. Returns `None` if the state cannot be read.
    pub(crate) async fn risks(&self, kind: DomainKind) -> Option<(usize, usize)> {
        let (voters, registry) = (self.raft.status().voter_sets.pop()?, &self.registry);
        let risks = match kind {
            DomainKind::Region => {
                let survival = self.admin.survival(registry, &voters).await.ok()?;
                survival.map(|regions| (regions.risks, regions.unexpected_risks))
            }
            DomainKind::Zone => {
                let survival = self.admin.zone_survival(registry, &voters).await.ok()?;
                survival.map(|zones| (zones.risks, zones.unexpected_risks))
            }
        };
        // A cluster in a single region, or without zones, counts as having one risk that the operator has accepted.
        Some(risks.map_or((1, 0), |(all, unexpected)| {
            (all.len() - unexpected.len(), unexpected.len())
        }))
    }

    /// Checks whether any one node may stop, and adds the result to what the administration service has `found`.
    /// Returns `None` if the state cannot be read, and leaves it to `findings` to report that error.
    fn stop_check(&self, found: StopCheck) -> Option<StopCheck> {
        if !self.raft.can_serve() {
            let node = self.raft.node_id();
            return Some(StopCheck {
                reasons: vec![format!("node {node} has not caught up with a leader")],
                ..StopCheck::default()
            });
        }
        let survey = Survey::take(&self.raft, &self.monitor.replication).ok()?;
        let check = StopRule::new(survey, &self.autopilot)?.check_all(self.pods);
        Some(StopCheck {
            may_stop: found.may_stop && check.may_stop,
            is_permanent: found.is_permanent || check.is_permanent,
            reasons: [found.reasons, check.reasons].concat(),
            warnings: found.warnings,
        })
    }

    fn address_warning(&self) -> Option<String> {
        let (me, connectivity) = (self.raft.node_id(), self.registry.connectivity());
        let reports = || connectivity.0.values();
        let is_reached = reports().any(|contacts| contacts.reached.contains(&me));
        let is_missed = reports().any(|contacts| contacts.unreached.contains(&me));
        address::warning(
            &self.grpc_address,
            (is_reached || is_missed).then_some(is_reached),
        )
        .or_else(|| address::listener_warning(&self.grpc_address, &self.grpc_listen))
    }

    fn expiry_warnings(&self) -> Vec<String> {
        let https = self.tls.as_ref().filter(|_| self.has_certificate_file);
        let https = https.and_then(|tls| Some(("tls.certificate_file", tls.certificate()?)));
        let chain = pem::certificates(self.credentials.get().certificate_pem.as_bytes());
        let chain = chain.iter().flatten();
        let grpc =
            chain.filter_map(|der| Some(("grpc.certificate_file", Certificate::parse(der)?)));
        let now_ms = self.access.clock().unix_ms();
        let all = https.into_iter().chain(grpc);
        all.filter_map(|(key, certificate)| expiry::warning(key, &certificate, now_ms))
            .collect()
    }

    pub(crate) async fn findings(&self) -> Findings {
        let node = self.raft.node_id();
        let (findings, disks) = tokio::join!(
            self.admin.findings(&self.registry),
            self.disks.warnings(node)
        );
        let mut findings = findings.unwrap_or_else(|error| Findings {
            problems: vec![format!("node {node} failed to check itself: {error}")],
            ..Findings::default()
        });
        findings.problems.extend(self.autopilot.lost_majority());
        findings
            .problems
            .extend(self.monitor.outcomes.problems(node));
        findings.warnings.extend(self.autopilot.warnings());
        findings.warnings.extend(disks);
        findings.stop_check = self.stop_check(findings.stop_check.unwrap_or_default());
        let (proxy, address) = (self.proxies.warning(), self.address_warning());
        let is_open = matches!(self.access.mode(), Ok(access::Mode::Open));
        let refused = (self.refused.as_ref().filter(|_| is_open)).and_then(|last| last.warning());
        let ldap = self.live.get().plain_ldap_warning().unwrap_or_default();
        let ldap = ldap.filter(|text| !self.config_warnings.contains(text));
        for text in proxy
            .iter()
            .chain(&ldap)
            .chain(&refused)
            .chain(&self.live.get().secret_warning())
            .chain(&self.config_warnings)
            .chain(&address)
            .chain(&self.expiry_warnings())
        {
            findings.warnings.push(format!("node {node} {text}"));
        }
        note_skew(&mut findings, node, self.raft.clock_skew_ms().unwrap_or(0));
        for (stranger, keeps_calling) in self.raft.strangers() {
            note_stranger(&mut findings, &stranger, keeps_calling);
        }
        if let Some(rival @ crate::membership::discovery::Finding::Rival(..)) =
            &*self.finding.borrow()
        {
            findings.problems.push(rival.describe());
        }
        self.note_authority(&mut findings);
        self.note_ldap(&mut findings, node);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_warns_from_five_seconds_and_fails_from_a_minute() {
        for (skew_ms, expected) in [
            (-4_999, (0, 0)),
            (5_000, (1, 0)),
            (-60_000, (0, 1)),
            (i64::MIN, (0, 1)),
        ] {
            let mut findings = Findings::default();
            note_skew(&mut findings, NodeId(2), skew_ms);
            assert_eq!((findings.warnings.len(), findings.problems.len()), expected);
        }
    }
}
