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

/// Pause after the first failure; doubles with each further one, six times at most (64 minutes).
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 6;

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
            let new = Known {
                since: now,
                failures: 0,
                not_before: now + SETTLE,
                live: blob.live,
            };
            let known = self.known.entry(blob.digest).or_insert(new);
            // What failed for want of a source says nothing of the one that has come or come back: its copy may be the last.
            if known.failures > 0 && blob.live > known.live {
                *known = new;
            }
            known.live = blob.live;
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

    pub(super) fn succeeded(&mut self, digest: &Digest) {
        self.known.remove(digest);
    }

    pub(super) fn failed(&mut self, digest: &Digest, now: Duration) {
        if let Some(known) = self.known.get_mut(digest) {
            known.not_before = now + FIRST_PAUSE * (1 << known.failures.min(DOUBLINGS_MAX));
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
mod tests {
    use super::*;
    use metadata::placement::Standing;
    use oci::Algorithm;

    fn digest(number: u32) -> Digest {
        Digest::of(Algorithm::Sha256, &number.to_be_bytes())
    }

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn missing(number: u32, holders: &[u64]) -> Missing {
        Missing {
            digest: digest(number),
            size_bytes: 1,
            rules: vec![RuleId::DEFAULT],
            holders: nodes(holders),
            live: holders.len(),
            is_referenced: true,
        }
    }

    fn situation(me: u64, up: &[u64], silent: &[u64], copies: u32) -> Situation {
        let others = nodes(up).into_iter().filter(|node| node.0 != me);
        let mut topology = Topology::default();
        topology.copies = copies;
        let standing = |node| (node, Standing::default());
        topology.nodes = nodes(up).into_iter().map(standing).collect();
        Situation {
            me: NodeId(me),
            topology,
            peers: others.filter(|node| !silent.contains(&node.0)).collect(),
        }
    }

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// What each of the nodes fetches at `at`, when all have seen it missing since 0.
    fn fetched_by(blob: &Missing, up: &[u64], silent: &[u64], copies: u32, at: u64) -> Vec<u64> {
        up.iter()
            .copied()
            .filter(|me| {
                let mut planner = Planner::default();
                let situation = situation(*me, up, silent, copies);
                planner.plan(vec![blob.clone()], &situation, seconds(0));
                !planner
                    .plan(vec![blob.clone()], &situation, seconds(at))
                    .is_empty()
            })
            .collect()
    }

    #[test]
    fn each_missing_copy_has_one_node_that_makes_it() {
        for number in 0..100 {
            let one = fetched_by(&missing(number, &[1, 2]), &[1, 2, 3, 4, 5], &[], 3, 10);
            assert_eq!(one.len(), 1);
            assert!(one[0] > 2, "a holder does not fetch");
            let two = fetched_by(&missing(number, &[1]), &[1, 2, 3, 4, 5], &[], 3, 10);
            assert_eq!(two.len(), 2);
        }
    }

    #[test]
    fn nothing_is_fetched_at_first_sight_nor_when_there_are_enough() {
        let blob = missing(1, &[1, 2]);
        assert!(fetched_by(&blob, &[1, 2, 3], &[], 3, 1).is_empty());
        assert_eq!(fetched_by(&blob, &[1, 2, 3], &[], 3, 10), [3]);
        assert!(fetched_by(&blob, &[1, 2, 3], &[], 2, 10).is_empty());
        // With node 3 down there is no place for a third copy.
        assert!(fetched_by(&blob, &[1, 2], &[], 2, 10).is_empty());
    }

    #[test]
    fn a_copy_that_came_and_is_lost_again_settles_anew() {
        let situation = situation(3, &[1, 2, 3], &[], 3);
        let (lost, other) = (missing(1, &[1, 2]), missing(2, &[1, 2]));
        let mut planner = Planner::default();
        planner.plan(vec![lost.clone()], &situation, seconds(0));
        planner.plan(vec![], &situation, seconds(1));
        let both = vec![lost, other];
        assert!(
            planner
                .plan(both.clone(), &situation, seconds(100))
                .is_empty()
        );
        assert_eq!(planner.plan(both, &situation, seconds(105)).len(), 2);
    }

    #[test]
    fn a_silent_node_is_passed_over_and_an_idle_one_after_a_while() {
        for number in 0..20 {
            let blob = missing(number, &[1, 2]);
            let up = [1, 2, 3, 4];
            let first = fetched_by(&blob, &up, &[], 3, 10)[0];
            let other = if first == 3 { 4 } else { 3 };
            let seen = fetched_by(&blob, &up, &[first], 3, 10);
            assert!(seen.contains(&other));
            assert_eq!(fetched_by(&blob, &up, &[], 3, 70).len(), 2);
        }
    }

    #[test]
    fn a_large_copy_has_the_time_of_a_slow_transfer() {
        let mut blob = missing(1, &[1, 2]);
        blob.size_bytes = 600 * SLOW_BYTES_PER_SECOND;
        let makers = |at| fetched_by(&blob, &[1, 2, 3, 4, 5], &[], 3, at).len();
        assert_eq!([10, 659, 660, 1_320].map(makers), [1, 1, 2, 3]);
    }

    /// Nodes that are busy for long do not all make the same copies.
    #[test]
    fn own_copies_come_first_and_those_of_others_from_their_end() {
        let up = [1, 2, 3, 4, 5];
        let blobs: Vec<Missing> = (0..60).map(|number| missing(number, &[1, 2])).collect();
        let planned = |me, at| -> Vec<Digest> {
            let (mut planner, situation) = (Planner::default(), situation(me, &up, &[], 3));
            planner.plan(blobs.clone(), &situation, seconds(0));
            let plan = planner.plan(blobs.clone(), &situation, seconds(at));
            plan.into_iter().map(|blob| blob.digest).collect()
        };
        let mut helped = Vec::new();
        for me in [3, 4, 5] {
            let (own, all) = (planned(me, 10), planned(me, 70));
            let (first, others) = all.split_at(own.len());
            assert_eq!(first, own);
            assert!(others.is_sorted_by(|one, next| one > next));
            helped.extend_from_slice(others);
        }
        helped.sort();
        let mut all: Vec<Digest> = blobs.iter().map(|blob| blob.digest).collect();
        all.sort();
        assert_eq!(helped, all, "each has one helper");
    }

    #[test]
    fn the_most_endangered_come_first() {
        let situation = situation(9, &[1, 2, 9], &[], 3);
        let mut unreferenced = missing(3, &[1]);
        unreferenced.is_referenced = false;
        let blobs = vec![missing(1, &[1, 2]), unreferenced, missing(2, &[1])];
        let mut planner = Planner::default();
        planner.plan(blobs.clone(), &situation, seconds(0));
        let order: Vec<Digest> = planner
            .plan(blobs, &situation, seconds(10))
            .into_iter()
            .map(|blob| blob.digest)
            .collect();
        assert_eq!(order, [digest(2), digest(3), digest(1)]);
    }

    #[test]
    fn failures_wait_ever_longer_up_to_64_minutes_and_a_success_forgets_them() {
        let situation = situation(3, &[1, 2, 3], &[], 3);
        let blob = missing(1, &[1, 2]);
        let mut planner = Planner::default();
        let mut now = seconds(0);
        planner.plan(vec![blob.clone()], &situation, now);
        now += SETTLE;
        for pause in [60, 120, 240, 480, 960, 1_920, 3_840, 3_840] {
            assert_eq!(planner.plan(vec![blob.clone()], &situation, now).len(), 1);
            planner.failed(&blob.digest, now);
            assert_eq!(planner.backed_off(now), 1);
            let early = now + seconds(pause) - Duration::from_millis(1);
            assert!(
                planner
                    .plan(vec![blob.clone()], &situation, early)
                    .is_empty()
            );
            now += seconds(pause);
        }
        planner.succeeded(&blob.digest);
        assert_eq!(planner.backed_off(now), 0);
    }

    #[test]
    fn a_copy_that_comes_back_is_not_kept_waiting_by_failures_without_it() {
        let situation = situation(3, &[1, 2, 3], &[], 3);
        let mut planner = Planner::default();
        let mut plan = |blob: Missing, at: u64, fails: bool| {
            let planned = planner.plan(vec![blob.clone()], &situation, seconds(at));
            if fails {
                planner.failed(&blob.digest, seconds(at));
            }
            planned.len()
        };
        let (gone, back) = (missing(1, &[]), missing(1, &[1]));
        assert_eq!(plan(gone.clone(), 0, false), 0);
        for at in [5, 65, 185] {
            assert_eq!(plan(gone.clone(), at, true), 1);
        }
        assert_eq!(plan(gone, 190, false), 0, "it waits until 425");
        assert_eq!(plan(back.clone(), 200, false), 0);
        assert_eq!(plan(back.clone(), 205, true), 1);
        assert_eq!(plan(back, 210, false), 0, "that was no want of a source");
    }

    #[test]
    fn memory_is_bounded() {
        let situation = situation(3, &[1, 2, 3], &[], 3);
        let mut planner = Planner::default();
        // What failed is remembered, but not all of it.
        for page in 0..5 {
            let now = seconds(u64::from(page));
            let blobs: Vec<Missing> = (0..4_096)
                .map(|number| missing(page * 4_096 + number, &[1]))
                .collect();
            planner.plan(blobs.clone(), &situation, now);
            for blob in &blobs {
                planner.failed(&blob.digest, now);
            }
        }
        assert_eq!(planner.known.len(), REMEMBERED);
        planner.plan(vec![missing(0, &[1])], &situation, seconds(10));
        assert!(planner.known.len() <= REMEMBERED);
    }
}
