//! What this node knows of itself and of the cluster.

use consensus::{MemberStatus, Role};
use metadata::feature_level::FIRST_LEVEL;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{self, Behind, MetadataLog as _};
use metadata::profile::NodeProfile;
use metadata::record::{BlobGroupRecord, ClusterRecord, NodeRecord};
use metadata::view::{MetadataView, ViewError};
use metadata::{edges, query};
use proto::admin as wire;
use proto::resource::EdgeAbsence;
use registry::heal::RepairStatus;
use replication::obstacles::Obstacle;
use rpc::{milliseconds, state_name, status};
use storage::blob::BlobStore;
use tonic::Status;

use super::AdminParts;
use crate::config::compared::Compared;

/// What the replicated state says.
struct Facts {
    cluster: Option<ClusterRecord>,
    registry_id: String,
    nodes: Vec<NodeRecord>,
    /// Of those that drain: what has to be copied elsewhere.
    needed: Vec<(NodeId, BlobGroupRecord)>,
    stats: query::Stats,
    loss: query::Loss,
    local_blobs: u64,
    absences: Vec<EdgeAbsence>,
    max_absence_ms: u64,
    log_time_ms: u64,
}

impl Facts {
    fn read(view: &dyn MetadataView, this: NodeId) -> Result<Facts, ViewError> {
        let nodes = query::nodes(view)?;
        let draining = nodes.iter().filter(|node| node.state.is_draining);
        let needed =
            draining.map(|node| Ok((node.node, query::needed_copies_on(view, node.node)?)));
        Ok(Facts {
            needed: needed.collect::<Result<_, ViewError>>()?,
            cluster: query::cluster(view)?,
            registry_id: metadata::lineage::of(view)?.unwrap_or_default().registry_id,
            stats: query::stats(view)?,
            loss: query::loss(view)?,
            local_blobs: query::copies_on(view, this)?.blobs,
            absences: edges::absences(view)?,
            max_absence_ms: edges::max_absence_ms(view)?,
            log_time_ms: query::time(view)?.0.0,
            nodes,
        })
    }

    fn totals(&self) -> wire::Totals {
        wire::Totals {
            repositories: self.stats.repositories,
            tags: self.stats.tags,
            manifests: self.stats.manifests,
            blobs: self.stats.blobs,
            blob_bytes: self.stats.blob_bytes,
            missing_copies: self.stats.missing_copies,
            lost_blobs: self.loss.lost_blobs,
            unavailable_blobs: self.loss.unavailable_blobs,
        }
    }

    /// A member, with what it said of itself. One that is new has not said anything yet.
    fn member(&self, member: &MemberStatus, repair: Option<&RepairStatus>) -> wire::Member {
        let known = self.nodes.iter().find(|known| known.node == member.node);
        let text = |of: fn(&NodeProfile) -> String| {
            known.map_or_else(String::new, |known| of(&known.profile))
        };
        let needed = self.needed.iter().find(|(node, _)| *node == member.node);
        let needed = needed.map_or_else(BlobGroupRecord::default, |(_, needed)| *needed);
        let watched = repair.and_then(|repair| {
            let mut nodes = repair.nodes.iter();
            nodes.find(|known| known.node == member.node)
        });
        let absence = self
            .absences
            .iter()
            .find(|one| one.node_id == member.node.0);
        wire::Member {
            absent_ms: absence.map(|one| self.log_time_ms.saturating_sub(one.since_ms)),
            is_silent_edge: absence.is_some_and(|one| !one.is_back),
            id: member.node.0,
            grpc_address: member.grpc_address.clone(),
            voter: member.is_voter,
            matched_index: member.matched.map(|matched| matched.0),
            round_trip_us: None,
            refusal: String::new(),
            duty: text(|profile| profile.blobs.to_string()),
            region: text(|profile| profile.region.clone()),
            zone: text(|profile| profile.zone.clone()),
            state: known.map_or_else(String::new, |known| state_name(known.state).to_owned()),
            silent_ms: watched.and_then(|watched| watched.silence.map(milliseconds)),
            needed_blobs: needed.blobs,
            needed_bytes: needed.bytes,
            feature_level: known.map_or(0, |known| known.profile.feature_level.max(FIRST_LEVEL)),
        }
    }
}

/// Everything `clusterctl status` asks one node for.
pub(super) async fn of(parts: &AdminParts) -> Result<wire::StatusReply, Status> {
    let raft = parts.raft.status();
    let unreadable = |error| status::of_view(&error);
    let facts = log::read(&*parts.raft, |view| Facts::read(view, raft.node)).map_err(unreadable)?;
    // The list is taken first, so that it includes every node that the survival checks may count on.
    let heard = raft.members.iter().map(|member| member.node);
    let heard_nodes = heard
        .filter(|node| parts.registry.reaches(*node))
        .map(|node| node.0)
        .collect();
    // A disk that does not even tell its size, or how it is, is named by the reason. Whoever asks waits for it once.
    let (damaged, disk, repair, findings, survival, zone_survival, obstacles) = tokio::join!(
        BlobStore::damaged(parts.blobs.as_ref()),
        parts.blobs.usage(),
        parts.registry.repair_status(),
        parts.checks.findings(),
        parts.checks.survival(),
        parts.checks.zone_survival(),
        parts.checks.monitor.assess()
    );
    let (disk, repair) = (disk.unwrap_or_default(), repair.ok());
    let not_ready = parts.checks.not_ready(&obstacles);
    let credentials = parts.keeper.credentials().get();
    let cluster = facts.cluster.as_ref();
    let configured = parts.raft.wanted_copies().map_err(unreadable)?;
    let members = raft.members.iter();
    let members = members.map(|member| facts.member(member, repair.as_ref()));
    Ok(wire::StatusReply {
        node_id: raft.node.0,
        cluster_id: cluster.map_or_else(String::new, |cluster| cluster.cluster_id.clone()),
        registry_id: facts.registry_id.clone(),
        is_removed: parts.raft.is_removed(),
        tls_hosts: Some(parts.checks.tls_hosts.clone()),
        version: storage::failpoints::version(env!("CARGO_PKG_VERSION")),
        commit: crate::commit::get().to_owned(),
        members: members.collect(),
        ready: not_ready.is_none(),
        reason: not_ready.unwrap_or_default(),
        http_address: parts.http_address.clone(),
        grpc_address: parts.grpc_address.clone(),
        copies: cluster.map_or(0, |cluster| cluster.copies),
        write_copies: cluster.map_or(0, |cluster| cluster.write_copies),
        totals: Some(facts.totals()),
        disk: Some(wire::Disk {
            total_bytes: disk.total_bytes,
            free_bytes: disk.free_bytes,
        }),
        local_blobs: facts.local_blobs,
        authorities: credentials.fingerprints(),
        certificate_not_after_ms: credentials.not_after_ms(),
        repairs_running: repair.map_or(0, |repair| repair.running.len() as u64),
        feature_level: cluster.map_or(0, |cluster| cluster.feature_level),
        is_lagging: matches!(parts.raft.behind(), Some(Behind::Stalled(_))),
        findings: Some(findings),
        survival,
        zone_survival,
        heard_nodes,
        obstacles: Some(obstacles_on_wire(obstacles)),
        raft_timeouts: parts.checks.raft_timeouts.clone(),
        compared_settings: compared_on_wire(&parts.checks.compared_settings),
        cache: rpc::edge_cache(&parts.registry),
        configured_copies: configured.0,
        configured_write_copies: configured.1,
        max_edge_absence_ms: facts.max_absence_ms,
        damaged_blobs: damaged.map_or(0, |damaged| damaged.len() as u64),
        ..raft_fields(&raft)
    })
}

fn compared_on_wire(settings: &[Compared]) -> Vec<wire::ComparedSetting> {
    let all = settings.iter().map(|one| wire::ComparedSetting {
        key: one.key.to_owned(),
        scope: one.scope.clone(),
        value: one.value.clone(),
    });
    all.collect()
}

fn obstacles_on_wire(obstacles: Vec<Obstacle>) -> wire::Obstacles {
    let all = obstacles.into_iter().map(|obstacle| wire::Obstacle {
        cause: obstacle.cause.name().to_owned(),
        is_problem: crate::health::monitor::is_problem(obstacle.cause),
        blocks_pulls: obstacle.blocks_pulls,
        reason: obstacle.reason,
    });
    wire::Obstacles { all: all.collect() }
}

/// Returns a status in which only the fields about Raft are set.
fn raft_fields(raft: &consensus::Status) -> wire::StatusReply {
    wire::StatusReply {
        role: role_name(raft.role).to_owned(),
        leader_id: raft.leader.map(|leader| leader.0),
        term: raft.term,
        last_log_index: index(raft.last_log_index),
        last_log_term: raft.last_log_term,
        last_log_leader: raft.last_log_leader.map_or(0, |leader| leader.0),
        committed_index: raft.committed_index(),
        applied_index: raft.applied.0,
        received_bytes: raft.received_bytes,
        has_quorum: Some(raft.has_quorum),
        voter_sets: raft.voter_sets.iter().map(|set| voter_set(set)).collect(),
        ..wire::StatusReply::default()
    }
}

fn voter_set(voters: &[NodeId]) -> wire::VoterSet {
    wire::VoterSet {
        nodes: voters.iter().map(|node| node.0).collect(),
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Stopped => "stopped",
    }
}

fn index(index: Option<LogIndex>) -> u64 {
    index.map_or(0, |index| index.0)
}
