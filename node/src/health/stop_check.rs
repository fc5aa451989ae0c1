//! Decides whether a node may stop (decision 82). It may if the remaining voters can form a quorum over the links that
//! work, and every blob keeps a copy that counts on another node. `clusterctl health --wait` applies this rule to every
//! node, and a terminating pod applies it to itself.

use autopilot::Autopilot;
use input::{counted, plural};
use metadata::ids::NodeId;
use metadata::query::BlobGroup;
use proto::admin::StopCheck;
use replication::obstacles::Cause;

use super::survey::Survey;

/// The minimum number of voters that can tolerate a failure. With fewer voters, every voter is needed for the quorum.
const VOTERS_MIN: usize = 3;

/// A node that reports one of these causes cannot help to elect a leader.
const CANNOT_VOTE: [Cause; 3] = [Cause::Consensus, Cause::VoteWithheld, Cause::LogDiskStalled];

/// What the cluster would lose if one node stopped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Need {
    /// True if the other voters could not form a quorum.
    pub(crate) vote: bool,
    /// The number of blobs that would have no copy that counts, although they should have a second one.
    pub(crate) last_copies: u64,
    /// The number of blobs that would have no copy, and that the settings keep on only one node.
    single_copies: u64,
}

/// Applies the rule to a survey.
pub(crate) struct StopRule {
    pub(crate) survey: Survey,
    /// Autopilot's maximum number of voters, or zero if autopilot is off.
    autopilot_voters: usize,
}

impl StopRule {
    /// Returns `None` if autopilot's settings cannot be read.
    pub(crate) fn new(survey: Survey, autopilot: &Autopilot) -> Option<StopRule> {
        let settings = autopilot.status().ok()?.settings?;
        Some(StopRule {
            survey,
            autopilot_voters: usize::from(settings.enabled) * settings.max_voters as usize,
        })
    }

    /// Returns what the cluster would lose if `node` stopped, while only the nodes that `stays` accepts keep running.
    pub(crate) fn need_for(&self, node: NodeId, stays: impl Fn(NodeId) -> bool) -> Need {
        let (survey, stays) = (&self.survey, |other| other != node && stays(other));
        let is_only_here = |group: &BlobGroup| {
            let mut holders = group.holders.iter();
            group.holders.contains(&node)
                && !holders.any(|other| stays(*other) && survey.copies_count(*other))
        };
        // A node reports how many of its last copies are corrupt, but not which. That number is subtracted from
        // `single_copies` first, so that it cannot hide a blob that waits for its second copy.
        let single_copies =
            survey.count_blobs(|group| is_only_here(group) && !survey.can_have_second_copy(group));
        Need {
            vote: survey.voter_sets.concat().contains(&node) && !self.has_quorum(stays),
            last_copies: survey.count_blobs(is_only_here) - single_copies,
            single_copies,
        }
    }

    /// Returns true if one of the staying voters has working links to a majority of every voter set.
    fn has_quorum(&self, stays: impl Fn(NodeId) -> bool) -> bool {
        let survey = &self.survey;
        let can_vote = |node: NodeId| stays(node) && survey.is_free_of(node, &CANNOT_VOTE);
        // Each end must have heard the other. A firewall can block one direction, and so can a DNS cache that still
        // has the old address of a restarted pod.
        let hears = |one, other| {
            let report = survey.reports.get(&one);
            one == other || report.is_some_and(|report| report.hears.contains(&other))
        };
        let can_lead = |leader: NodeId| {
            let follows =
                |node: &&NodeId| can_vote(**node) && hears(leader, **node) && hears(**node, leader);
            let mut sets = survey.voter_sets.iter();
            can_vote(leader) && sets.all(|set| 2 * set.iter().filter(follows).count() > set.len())
        };
        survey.voter_sets.concat().into_iter().any(can_lead)
    }

    fn voters(&self) -> usize {
        let sizes = self.survey.voter_sets.iter().map(Vec::len);
        sizes.min().unwrap_or(0)
    }

    /// Counts the voters and spares that are not on their way out of the cluster.
    fn staying_members(&self) -> usize {
        let members = self.survey.topology.voters_and_spares();
        members.filter(|(_, node)| !node.state.is_draining).count()
    }

    /// Returns true if the cluster has too few voters to tolerate a failure, and nothing will add more.
    pub(crate) fn lacks_voters_for_good(&self) -> bool {
        let is_growing = self.survey.voter_sets.len() > 1
            || self.staying_members().min(self.autopilot_voters) >= VOTERS_MIN;
        self.voters() < VOTERS_MIN && !is_growing
    }

    /// Checks whether any one node may stop. `pods` is the size of the StatefulSet, or zero outside Kubernetes.
    pub(crate) fn check_all(&self, pods: usize) -> StopCheck {
        let (mut needed_voters, mut last_copies, mut single_copies) = (Vec::new(), 0, 0);
        for node in self.survey.reports.keys() {
            let need = self.need_for(*node, |_| true);
            needed_voters.extend(need.vote.then(|| node.to_string()));
            last_copies += need.last_copies;
            single_copies += need.single_copies;
        }
        let mut reasons = Vec::new();
        if self.voters() < VOTERS_MIN {
            reasons.push(format!(
                "the cluster has {}, so it loses quorum if a voter stops (at least three voters are needed)",
                counted(self.voters() as u64, "voter")
            ));
        } else if !needed_voters.is_empty() {
            reasons.push(format!(
                "the cluster loses quorum if node {} stops, because too few of the other voters are \
                 ready and reach each other",
                needed_voters.join(" or ")
            ));
        }
        let mut note = |blobs: u64, (one, many): (&str, &str), rest: &str| {
            reasons.extend((blobs > 0).then(|| format!("{} {rest}", plural(blobs, one, many))));
        };
        note(
            last_copies,
            ("blob has", "blobs have"),
            "only one copy so far on nodes that are reachable and have a usable disk; see \
             `clusterctl repair status`",
        );
        note(
            single_copies,
            ("blob is", "blobs are"),
            "kept on only one node, because `replication.copies`, a placement rule or the number of \
             nodes allows no second copy",
        );
        note(
            self.survey.orphaned_blobs,
            ("blob was", "blobs were"),
            "stored only on nodes that have been replaced; see deploy/docs/recovery.md, Lost blobs",
        );
        // Pods that have not joined yet, as after a recovery, may bring the missing voters and room for more copies.
        let absent_pods = pods.saturating_sub(self.staying_members()) as u64;
        let awaits_pods = pods >= VOTERS_MIN && absent_pods > 0;
        let is_too_small = self.lacks_voters_for_good() || single_copies > 0;
        if is_too_small && awaits_pods {
            note(absent_pods, ("pod has", "pods have"), "not joined yet");
        }
        // A node that has rejoined with its old disk may still register the blobs of its former ID.
        let mut reports = self.survey.reports.values();
        let is_lost = self.survey.orphaned_blobs > 0 && !reports.any(|report| report.awaits_offer);
        StopCheck {
            may_stop: reasons.is_empty(),
            is_permanent: is_lost || (is_too_small && !awaits_pods),
            reasons,
            warnings: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
