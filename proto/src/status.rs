//! Interprets node statuses, so that `clusterctl health` and `clusterctl status` report them in the same way.

use crate::admin::{Member, StatusReply};

/// The value of `Obstacle::cause` that a node reports while it is in read-only mode.
pub const READ_ONLY: &str = "read-only";
/// The value of `Obstacle::cause` that a node reports while it refuses to vote because it was started from a copy of
/// its data that may be out of date.
pub const VOTE_WITHHELD: &str = "vote-withheld";
/// The prefix of the lines on standard error in which `clusterctl backup` reports its remaining bytes to the leader.
pub const BYTES_LEFT: &str = "bytes left: ";
/// The environment variable that makes `clusterctl backup` print the [`BYTES_LEFT`] lines. A backup schedule passes this
/// option and [`SLICE_VARIABLE`] in the environment, because an older `clusterctl` would refuse an unknown flag, and
/// backups would stop.
pub const BACKLOG_VARIABLE: &str = "ARGOSY_BACKUP_REPORT_BACKLOG";
/// The environment variable that sets the length of one slice, in milliseconds. A backup schedule splits a verification
/// into slices, each of which is one run of `clusterctl backup verify`.
pub const SLICE_VARIABLE: &str = "ARGOSY_BACKUP_SLICE_MS";

/// Returns the pod's name if `grpc_address` has the form that the Helm chart uses: `POD.NAME-peers.NAMESPACE.svc...`.
pub fn pod_at(grpc_address: &str) -> Option<&str> {
    match grpc_address.split('.').collect::<Vec<_>>()[..] {
        [pod, service, _namespace, "svc", ..] if service.ends_with("-peers") => Some(pod),
        _ => None,
    }
}

impl StatusReply {
    /// Returns whether the node is in read-only mode, or `None` if it is too old to say.
    pub fn is_read_only(&self) -> Option<bool> {
        let obstacles = &self.obstacles.as_ref()?.all;
        Some(obstacles.iter().any(|obstacle| obstacle.cause == READ_ONLY))
    }

    /// Returns a message for each obstacle (a condition that keeps the node from accepting pushes) that has
    /// `is_problem` set. Skips an obstacle that [`StatusReply::unready_line`] already names.
    pub fn obstacle_lines(&self) -> impl Iterator<Item = String> {
        let obstacles = self.obstacles.iter().flat_map(|obstacles| &obstacles.all);
        obstacles
            .filter(|obstacle| obstacle.is_problem && !self.reason.contains(&obstacle.reason))
            .map(|obstacle| format!("node {}: {}", self.node_id, obstacle.reason))
    }

    /// Returns a message that says why the node is not ready, or `None` if it is ready.
    pub fn unready_line(&self) -> Option<String> {
        let StatusReply {
            node_id, reason, ..
        } = self;
        (!self.ready).then(|| format!("node {node_id} is not ready: {reason}"))
    }

    /// Corrects this status if it still counts on a voter or spare that has not responded to the caller. The status
    /// then stops claiming that the cluster survives the loss of any one region or zone. This is needed because a node
    /// takes a few seconds to notice that another node has failed.
    #[must_use]
    pub fn confirmed_by(mut self, has_responded: impl Fn(u64) -> bool) -> StatusReply {
        let mut members = self.members.iter();
        let silent = members.find(|member| {
            !member.is_edge() && self.heard_nodes.contains(&member.id) && !has_responded(member.id)
        });
        let Some(Member { id, .. }) = silent else {
            return self;
        };
        let risk = vec![format!(
            "node {id} did not respond to this check, so Argosy cannot confirm that the cluster would survive \
             another failure"
        )];
        if let Some(regions) = self
            .survival
            .as_mut()
            .filter(|regions| regions.can_lose_any_region)
        {
            regions.can_lose_any_region = false;
            (regions.risks, regions.unexpected_risks) = (risk.clone(), risk.clone());
        }
        if let Some(zones) = self
            .zone_survival
            .as_mut()
            .filter(|zones| zones.can_lose_any_zone)
        {
            zones.can_lose_any_zone = false;
            (zones.risks, zones.unexpected_risks) = (risk.clone(), risk);
        }
        self
    }
}

/// Returns the message for a member that sent no status. `refusal` is the error that the member responded with, or
/// empty if it was unreachable.
pub fn absent_line(node_id: u64, refusal: &str) -> String {
    if refusal.is_empty() {
        format!("node {node_id} is unreachable")
    } else {
        format!("node {node_id} does not take part: {refusal}")
    }
}

/// Returns one message for each node with its value of `setting`, or no messages if all nodes have the same value.
pub fn differing(setting: &str, nodes: Vec<(u64, String)>) -> Vec<String> {
    let differs = nodes.windows(2).any(|pair| pair[0].1 != pair[1].1);
    let lines = nodes.into_iter().filter(|_| differs);
    lines
        .map(|(id, value)| format!("{setting} differs: node {id} {value}"))
        .collect()
}

/// Returns one message for each voter with its `[replication]` settings, if the voters' settings differ.
pub fn differing_replication<'a>(voters: impl Iterator<Item = &'a StatusReply>) -> Vec<String> {
    let configured = voters.filter(|status| status.configured_copies > 0);
    let asked = configured.map(|status| {
        let copies = status.configured_copies;
        let write_copies = status.configured_write_copies;
        let value = format!("asks for copies {copies}, write_copies {write_copies}");
        (status.node_id, value)
    });
    differing("[replication]", asked.collect())
}
