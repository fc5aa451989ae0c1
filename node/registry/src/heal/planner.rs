//! Which missing copies this node makes next. Pure: it is told the time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::ids::{NodeId, RuleId};
use metadata::placement::Topology;
use oci::Digest;
use replication::placement;

/// A copy that is on its way needs less than this, so that it is not fetched a second time.
const SETTLE: Duration = Duration::from_secs(5);

/// When a node does not make a copy that is its own to make, the next one in the order does after this time and that of a
/// slow transfer.
const TAKEOVER: Duration = Duration::from_secs(60);

/// Half of what each of four copies gets while clients are served, unless an operator chose otherwise.
const SLOW_BYTES_PER_SECOND: u64 = 4 << 20;

/// The pause after the first failure. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const LONGEST_PAUSE: Duration = Duration::from_mins(64);

/// Blobs remembered. One that is forgotten is merely tried earlier.
const REMEMBERED: usize = 8_192;

/// A blob that lacks copies, as the state shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Missing {
    pub(super) digest: Digest,
    pub(super) size_bytes: u64,
    /// The rules that say where its copies belong.
    pub(super) rules: Vec<RuleId>,
    /// Nodes with a counted copy.
    pub(super) holders: Vec<NodeId>,
    /// How many of them are up, and where the rules want them.
    pub(super) live: usize,
    /// Whether a manifest names it.
    pub(super) is_referenced: bool,
}

/// Who could do what.
#[derive(Clone, Debug)]
pub(super) struct Situation {
    pub(super) me: NodeId,
    /// Where copies belong.
    pub(super) topology: Topology,
    /// Other nodes that can make copies: they answer this one, and have not said that their blobs cannot be written.
    pub(super) peers: BTreeSet<NodeId>,
}

/// A copy that this node may make now.
struct Due {
    blob: Missing,
    since: Duration,
    /// Nodes that should have made it before this one; 0: it is this node's own to make.
    passed_over: u64,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    since: Duration,
    failures: u32,
    not_before: Duration,
    /// Live copies at the last look.
    live: usize,
    /// Holders that were reachable at the last look.
    sources: usize,
}

/// What was seen missing, and what failed.
#[derive(Debug, Default)]
pub(super) struct Planner {
    known: BTreeMap<Digest, Known>,
}

impl Planner {
    /// What this node fetches now, the most urgent first: fewest live copies, then its own to make, then those that a
    /// manifest names, then those missing for longest.
    ///
    /// Each missing copy is one node's to make: the one that the rules choose in rendezvous order over the nodes that are up,
    /// able and have none. So nodes that look at the same moment do not all fetch the same blob. A node that does not do its
    /// part is passed over after a while. It may only be busy: so others begin with what it would make last.
    pub(super) fn plan(
        &mut self,
        missing: Vec<Missing>,
        situation: &Situation,
        now: Duration,
    ) -> Vec<Missing> {
        self.forget_found(&missing);
        let up = situation.topology.up().into_iter();
        let is_able = |node: &NodeId| *node == situation.me || situation.peers.contains(node);
        let makers: Vec<NodeId> = up.filter(is_able).collect();
        let mut due: Vec<Due> = Vec::new();
        for blob in missing {
            let is_source = |node: &&NodeId| situation.peers.contains(node);
            let new = Known {
                since: now,
                failures: 0,
                not_before: now + SETTLE,
                live: blob.live,
                sources: blob.holders.iter().filter(is_source).count(),
            };
            let known = self.known.entry(blob.digest).or_insert(new);
            // What failed for want of a source says nothing of the one that has come or come back: its copy may be the last.
            if known.failures > 0 && (new.live > known.live || new.sources > known.sources) {
                *known = new;
            }
            (known.live, known.sources) = (new.live, new.sources);
            let known = *known;
            if known.not_before > now {
                continue;
            }
            let since = known.since;
            if let Some(passed_over) = passed_over(&blob, situation, &makers, now - since) {
                due.push(Due {
                    blob,
                    since,
                    passed_over,
                });
            }
        }
        self.forget_some();
        due.sort_by(Due::compare);
        due.into_iter().map(|due| due.blob).collect()
    }

    /// Ends the blob's back-off.
    pub(super) fn retry(&mut self, digest: &Digest) {
        if let Some(known) = self.known.get_mut(digest) {
            known.not_before = Duration::ZERO;
        }
    }

    /// Cuts every back-off to the first pause, because a cause of failures has gone. A blob that fails again goes on doubling.
    pub(super) fn retry_all(&mut self, now: Duration) {
        for known in self.known.values_mut() {
            known.not_before = known.not_before.min(now + FIRST_PAUSE);
        }
    }

    /// Pauses a blob after a failure of this node, such as a full disk, which says nothing about the blob.
    pub(super) fn postpone(&mut self, digest: &Digest, now: Duration) {
        if let Some(known) = self.known.get_mut(digest) {
            known.not_before = now + FIRST_PAUSE;
            known.failures = known.failures.max(1);
        }
    }

    pub(super) fn has_failed(&self, digest: &Digest) -> bool {
        self.known
            .get(digest)
            .is_some_and(|known| known.failures > 0)
    }

    pub(super) fn succeeded(&mut self, digest: &Digest) {
        self.known.remove(digest);
    }

    pub(super) fn failed(&mut self, digest: &Digest, now: Duration) {
        if let Some(known) = self.known.get_mut(digest) {
            known.not_before =
                now + runtime::Backoff::doubled(FIRST_PAUSE, known.failures, LONGEST_PAUSE);
            known.failures = known.failures.saturating_add(1);
        }
    }

    /// Blobs that wait because an attempt failed.
    pub(super) fn backed_off(&self, now: Duration) -> usize {
        let waits = |known: &&Known| known.failures > 0 && known.not_before > now;
        self.known.values().filter(waits).count()
    }

    /// What is not missing any more has to settle anew when it is missing again: most of these were copies on their way.
    /// Failures are remembered longer, as a blob may only be too far down the list.
    fn forget_found(&mut self, missing: &[Missing]) {
        let missing: BTreeSet<Digest> = missing.iter().map(|blob| blob.digest).collect();
        self.known
            .retain(|digest, known| known.failures > 0 || missing.contains(digest));
    }

    /// Those that were due first: they are done, or not missing any more.
    fn forget_some(&mut self) {
        let surplus = self.known.len().saturating_sub(REMEMBERED);
        if surplus == 0 {
            return;
        }
        let mut oldest: Vec<(Duration, Digest)> = self
            .known
            .iter()
            .map(|(digest, known)| (known.not_before, *digest))
            .collect();
        oldest.sort_unstable();
        for (_, digest) in oldest.into_iter().take(surplus) {
            self.known.remove(&digest);
        }
    }
}

impl Due {
    /// The more urgent one is less.
    fn compare(&self, other: &Due) -> Ordering {
        let urgency = |due: &Due| (due.blob.live, due.passed_over, !due.blob.is_referenced);
        let age = |due: &Due| (due.since, due.blob.digest);
        let by_age = match self.passed_over {
            0 => age(self).cmp(&age(other)),
            _ => age(other).cmp(&age(self)),
        };
        urgency(self).cmp(&urgency(other)).then(by_age)
    }
}

/// How many nodes are passed over for this one, when it may make a copy: one more for each time the takeover has gone by.
fn passed_over(
    blob: &Missing,
    situation: &Situation,
    makers: &[NodeId],
    missing_for: Duration,
) -> Option<u64> {
    let Situation { me, topology, .. } = situation;
    if blob.holders.contains(me) || !makers.contains(me) {
        return None;
    }
    let mut order = placement::order(&blob.digest.to_key(), topology, makers);
    let takeover_s = TAKEOVER.as_secs() + blob.size_bytes / SLOW_BYTES_PER_SECOND;
    for passed_over in 0..=missing_for.as_secs() / takeover_s {
        let chosen = topology.choose(&blob.rules, &blob.holders, &order);
        let first = chosen.first()?;
        if chosen.contains(me) {
            return Some(passed_over);
        }
        order.retain(|node| node != first);
    }
    None
}

#[cfg(test)]
mod tests;
