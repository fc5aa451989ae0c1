//! Collects the status of every member, for the commands `status`, `health` and `member list`.

use std::collections::BTreeMap;

use futures::future::join_all;
use proto::admin::{EdgeSummary, Member, StatusReply};
use proto::status::{absent_line, differing_replication};

use crate::client::{self, CommandError, Endpoints};
use crate::loss::BrokenImages;

/// The maximum number of broken images that a summary lists.
const IMAGES_SHOWN: usize = 20;

/// A member of the cluster, and its response to a status request.
pub(crate) struct Row {
    pub(crate) member: Member,
    /// The member's status, or `None` if the request failed.
    pub(crate) reply: Option<StatusReply>,
    /// The error message, if the member is reachable but refused the request.
    pub(crate) refusal: Option<String>,
}

impl Row {
    /// Returns true if the member is an edge that is up and ready. The output shows a count of these edges instead of
    /// listing them, because a cluster may have hundreds.
    pub(crate) fn is_edge_in_order(&self) -> bool {
        let is_ready = self.reply.as_ref().is_some_and(|reply| reply.ready);
        self.member.is_edge() && self.member.state == "up" && is_ready
    }
}

/// Summarises the state of the edges. Returns `None` if the cluster has no edges.
pub(crate) fn edges(rows: &[Row]) -> Option<EdgeSummary> {
    EdgeSummary::of(rows.iter().map(|row| (&row.member, row.reply.as_ref())))
}

/// Gets the list of members from one node, and then requests the status of each member.
pub(crate) async fn look(endpoints: &Endpoints) -> Result<(StatusReply, Vec<Row>), CommandError> {
    let first = client::status(endpoints).await?;
    // The requests run concurrently, because each dead member would otherwise add its own timeout.
    let members = first.members.iter();
    let mut rows = join_all(members.map(|member| ask(endpoints, &first, member))).await;
    rows.sort_by_key(|row| row.member.id);
    Ok((first, rows))
}

async fn ask(endpoints: &Endpoints, first: &StatusReply, member: &Member) -> Row {
    let reply = if member.id == first.node_id {
        Ok(first.clone())
    } else {
        client::status(&endpoints.of(member)).await
    };
    Row {
        member: member.clone(),
        refusal: match &reply {
            Err(CommandError::Refused(why) | CommandError::Denied(why)) => Some(why.clone()),
            _ => None,
        },
        reply: reply.ok(),
    }
}

/// Returns the status of a node that has a quorum and belongs to the same cluster as `first`. Prefers `first` itself.
pub(crate) fn with_quorum<'a>(first: &'a StatusReply, rows: &'a [Row]) -> Option<&'a StatusReply> {
    let replies = rows.iter().filter_map(|row| row.reply.as_ref());
    let mut replies = [first].into_iter().chain(replies);
    replies.find(|reply| reply.cluster_id == first.cluster_id && reply.has_quorum())
}

/// Returns true if this node has no quorum while another node does, which means that its view of the cluster is
/// outdated.
pub(crate) fn is_cut_off(reply: &StatusReply, rows: &[Row]) -> bool {
    !reply.has_quorum() && with_quorum(reply, rows).is_some()
}

/// Returns the status of a node that has a quorum, and updates the members in `rows` from it. Returns `first` if no
/// node has a quorum.
pub(crate) fn prefer_quorum(first: StatusReply, rows: &mut [Row]) -> StatusReply {
    let newest = with_quorum(&first, rows).cloned().unwrap_or(first);
    for row in rows {
        if let Some(member) = newest.members.iter().find(|one| one.id == row.member.id) {
            row.member = member.clone();
        }
    }
    newest
}

/// Returns the leader's ID, as reported by a node that has a quorum.
pub(crate) fn leader(first: &StatusReply, rows: &[Row]) -> Option<u64> {
    with_quorum(first, rows)?.leader_id
}

/// For each node that is not ready, returns a line that says why.
pub(crate) fn unready(rows: &[Row]) -> Vec<String> {
    let reason = |row: &Row| match &row.reply {
        Some(reply) => reply.unready_line(),
        None => Some(absent_line(
            row.member.id,
            row.refusal.as_deref().unwrap_or_default(),
        )),
    };
    rows.iter().filter_map(reason).collect()
}

/// Returns one line for each obstacle, which is a condition that keeps a node from accepting pushes, such as read-only
/// mode. Skips an obstacle if the node already gives it as its reason for not being ready.
pub(crate) fn obstacles(rows: &[Row]) -> impl Iterator<Item = String> {
    let replies = rows.iter().filter_map(|row| row.reply.as_ref());
    replies.flat_map(|reply| {
        let all = reply.obstacles.iter().flat_map(|obstacles| &obstacles.all);
        all.filter(|obstacle| !reply.reason.contains(&obstacle.reason))
            .map(|obstacle| {
                format!(
                    "node {}: {}",
                    reply.node_id,
                    input::printable(&obstacle.reason)
                )
            })
    })
}

/// Returns the conditions that keep the node from accepting pushes, as JSON.
pub(crate) fn obstacles_as_json(reply: &StatusReply) -> serde_json::Value {
    let as_json = |obstacle: &proto::admin::Obstacle| serde_json::json!({"cause": obstacle.cause, "reason": obstacle.reason, "blocks_pulls": obstacle.blocks_pulls});
    let obstacles = reply.obstacles.as_ref();
    obstacles
        .map(|obstacles| Vec::from_iter(obstacles.all.iter().map(as_json)))
        .into()
}

/// Returns one line for each version in the cluster, with the nodes that run it.
pub(crate) fn versions(rows: &[Row]) -> impl Iterator<Item = String> {
    let mut nodes = BTreeMap::<_, (Vec<u64>, usize)>::new();
    for (row, reply) in rows
        .iter()
        .filter_map(|row| Some((row, row.reply.as_ref()?)))
    {
        let version = match reply.commit.as_str() {
            "" => reply.version.clone(),
            commit => format!("{} ({commit})", reply.version),
        };
        let (ids, edges) = nodes.entry(version).or_default();
        if row.member.is_edge() {
            *edges += 1;
        } else {
            ids.push(reply.node_id);
        }
    }
    nodes.into_iter().map(|(version, (ids, edges))| {
        let named = (!ids.is_empty()).then(|| crate::output::node_ids(ids));
        let counted = (edges > 0).then(|| input::counted(edges, "edge"));
        let places = Vec::from_iter(named.into_iter().chain(counted));
        format!("version {version} on {}", places.join(" and "))
    })
}

/// Describes the voters' `[replication]` settings if they differ between voters.
pub(crate) fn differing_settings(rows: &[Row]) -> Vec<String> {
    let voters = rows.iter().filter(|row| row.member.voter);
    differing_replication(voters.filter_map(|row| row.reply.as_ref()))
}

/// Fetches the first page of broken images from the nodes that report lost or damaged blobs.
pub(crate) async fn broken_images(
    endpoints: &Endpoints,
    first: &StatusReply,
    rows: &[Row],
) -> BrokenImages {
    let newest = with_quorum(first, rows).unwrap_or(first);
    let totals = newest.totals.unwrap_or_default();
    let has_loss = totals.lost_blobs + totals.unavailable_blobs > 0;
    let mut broken = BrokenImages::default();
    for row in rows {
        let is_damaged = row
            .reply
            .as_ref()
            .is_some_and(|reply| reply.damaged_blobs > 0);
        if is_damaged || (has_loss && row.member.id == newest.node_id) {
            let added = match client::heal(&endpoints.of(&row.member)).await {
                Ok(mut client) => broken.add(&mut client, 1).await.is_ok(),
                Err(_) => false,
            };
            if !added {
                broken.note_gap();
            }
        }
    }
    broken
}

/// Formats the first broken images, followed by the command that lists the rest.
pub(crate) fn broken_lines(endpoints: &Endpoints, broken: &BrokenImages) -> Vec<String> {
    let (mut lines, has_more) = broken.lines(IMAGES_SHOWN);
    if has_more {
        let command = endpoints.command("repair status");
        lines.push(format!(
            "more images may be broken; list them with `{command}`"
        ));
    }
    lines
}

/// Describes whether the cluster would survive the loss of a region, and of a zone. Returns no lines for a cluster in a
/// single region whose nodes have no zones.
pub(crate) fn survival_lines(
    regions: Option<&proto::admin::Survival>,
    zones: Option<&proto::admin::ZoneSurvival>,
) -> Vec<String> {
    let reports = [
        regions.map(|regions| ("region", regions.can_lose_any_region, &regions.risks)),
        zones.map(|zones| ("zone", zones.can_lose_any_zone, &zones.risks)),
    ];
    let mut lines = Vec::new();
    for (kind, survives, risks) in reports.into_iter().flatten() {
        lines.extend(survives.then(|| format!("any one {kind} can be lost")));
        // Skip duplicate lines. They occur if a region has only one zone, because the zone then has the same risks as
        // the region.
        for risk in risks {
            if !lines.contains(risk) {
                lines.push(risk.clone());
            }
        }
    }
    lines
}
