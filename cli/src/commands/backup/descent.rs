//! Orders backups and decides which of them to prune. Backups are ordered by log index and by which cluster was
//! restored from which, never by wall-clock time.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::layout::Summary;

impl Summary {
    /// Returns true if this backup comes before `later` in the same history. If the backups are of different clusters,
    /// the cluster of `later` must have forked from this backup's cluster, at or after this backup's log index.
    fn precedes(&self, later: &Summary) -> bool {
        if self.cluster_id == later.cluster_id {
            return (self.log_index, &self.id) < (later.log_index, &later.id);
        }
        later
            .fork_from(&self.cluster_id)
            .is_some_and(|fork| self.log_index <= fork)
    }

    /// Returns true if `later` is a newer backup of the same cluster.
    fn is_superseded_by(&self, later: &Summary) -> bool {
        later.continues(&self.cluster_id) && self.precedes(later)
    }

    fn fork_from(&self, cluster_id: &str) -> Option<u64> {
        let ancestor = self
            .ancestors
            .iter()
            .find(|one| one.cluster_id == cluster_id);
        ancestor.map(|ancestor| ancestor.log_index)
    }

    /// Returns true if `cluster_id` names this backup's cluster or one of its predecessors. A predecessor counts only
    /// if it was replaced by a restart from the same bucket, without loss of data.
    fn continues(&self, cluster_id: &str) -> bool {
        let mut ended = self.ancestors.iter().rev().take_while(|one| one.has_ended);
        self.cluster_id == cluster_id || ended.any(|one| one.cluster_id == cluster_id)
    }

    /// Returns the registry ID, which stays the same across restores. It is the ID of the original cluster.
    pub(super) fn registry(&self) -> &str {
        self.registry_id.as_ref().unwrap_or(&self.cluster_id)
    }
}

/// Returns the newest backup of each branch of history. History branches when a cluster is restored while the original
/// keeps making backups.
pub(super) fn tips(all: &[Summary]) -> Vec<&Summary> {
    let is_tip = |one: &&Summary| !all.iter().any(|later| one.precedes(later));
    all.iter().filter(is_tip).collect()
}

/// Returns `tip` and the earlier backups of its cluster, newest first.
fn line<'a>(all: &'a [Summary], tip: &Summary) -> Vec<&'a Summary> {
    let mut line = Vec::from_iter(
        all.iter()
            .filter(|one| one.id == tip.id || one.is_superseded_by(tip)),
    );
    line.sort_by_key(|one| Reverse((one.log_index, &one.id)));
    line
}

/// The result of applying `backup delete --keep` to the backups in a store.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pruning<'a> {
    pub(super) deleted: BTreeSet<&'a str>,
    /// The clusters that were not pruned although they have more backups than `--keep` allows, because another cluster
    /// was restored or recovered from them.
    pub(super) spared: Vec<&'a str>,
}

/// Selects the backups to delete, keeping the newest `count` of every cluster. A restart from the bucket continues the
/// same cluster.
///
/// If `cluster` is given, only that cluster's backups are pruned. Otherwise a cluster is spared if another was restored
/// or recovered from it, because that other cluster may be a drill.
pub(super) fn prune<'a>(all: &'a [Summary], count: usize, cluster: Option<&str>) -> Pruning<'a> {
    let (mut pruning, mut kept) = (Pruning::default(), BTreeSet::new());
    for tip in all
        .iter()
        .filter(|one| !all.iter().any(|later| one.is_superseded_by(later)))
    {
        let line = line(all, tip);
        let (newest, older) = line.split_at(count.min(line.len()));
        // Also keep the newest `count` backups that have all their blobs, so that backups with missing blobs never push
        // them out.
        let whole = line.iter().filter(|one| one.missing.is_empty()).take(count);
        kept.extend(newest.iter().chain(whole).map(|one| &*one.id));
        let has_successor = all
            .iter()
            .any(|other| other.fork_from(&tip.cluster_id).is_some());
        if cluster.map_or(!has_successor, |cluster| cluster == tip.cluster_id) {
            pruning.deleted.extend(older.iter().map(|one| &*one.id));
        } else if cluster.is_none() && !older.is_empty() {
            pruning.spared.push(&tip.cluster_id);
        }
    }
    pruning.deleted.retain(|id| !kept.contains(id));
    pruning
}

#[cfg(test)]
mod tests {
    use super::super::layout::Ancestor;
    use super::*;

    /// `b7<a2` is a backup of cluster b at index 7, which descends from a at index 2. A dot says that a has ended.
    fn store(words: &str) -> Vec<Summary> {
        let backup = |(number, word): (usize, &str)| {
            let parse = |part: &str| Ancestor {
                cluster_id: part[..1].to_owned(),
                log_index: part[1..2].parse().unwrap(),
                has_ended: part.ends_with('.'),
            };
            let mut ancestors = Vec::from_iter(word.rsplit('<').map(parse));
            let own = ancestors.pop().unwrap();
            Summary {
                id: word[..2].to_owned(),
                created_at_unix_ms: 100 - number as u64,
                ancestors,
                ..Summary::new(own.cluster_id, own.log_index)
            }
        };
        words.split(' ').enumerate().map(backup).collect()
    }

    #[test]
    fn only_an_unforked_history_has_one_latest_backup() {
        for (words, expected) in [
            ("a1 a3 a2", "a3"),
            ("a1 a2 b3<a2 c5<b4<a2", "c5"),
            ("a1 c5<b4<a2", "c5"),
            ("a1 a2 a3 b9<a2", "a3 b9"),
            ("a2 b3<a2 c3<a2", "b3 c3"),
            ("a5 e1", "a5 e1"),
        ] {
            let all = store(words);
            assert_eq!(
                Vec::from_iter(tips(&all).iter().map(|one| &*one.id)).join(" "),
                expected
            );
        }
    }

    #[test]
    fn backups_that_lack_blobs_displace_only_each_other() {
        let mut all = store("a1 a2 a3 a4");
        all[2..]
            .iter_mut()
            .for_each(|one| one.missing.push("sha256:a".to_owned()));
        assert_eq!(Vec::from_iter(prune(&all, 1, None).deleted), ["a1", "a3"]);
    }

    #[test]
    fn pruning_counts_along_one_line() {
        let forked = "a1 a2 a3 a4 b5<a2 b6<a2 b7<a2 e1 e2";
        for (words, count, cluster, deleted, spared) in [
            ("a1 a2 b3<a2 c4<b3<a2", 2, None, "", ""),
            ("a1 a2 b3<a2 c4<b3<a2", 1, None, "", "a"),
            ("a1 a2 b3<a2. c4<b3.<a2.", 1, Some("c"), "a1 a2 b3", ""),
            ("a1 a2 b3<a2 c4<b3.<a2", 1, Some("c"), "b3", ""),
            (forked, 1, Some("b"), "b5 b6", ""),
            (forked, 3, Some("b"), "", ""),
            (forked, 1, Some("a"), "a1 a2 a3", ""),
            (forked, 1, Some("e"), "e1", ""),
            (forked, 1, None, "b5 b6 e1", "a"),
            (forked, 1, Some("x"), "", ""),
        ] {
            let all = store(words);
            let pruning = prune(&all, count, cluster);
            let found = (
                Vec::from_iter(pruning.deleted).join(" "),
                pruning.spared.join(" "),
            );
            assert_eq!(
                found,
                (deleted.to_owned(), spared.to_owned()),
                "{words}, {count}, {cluster:?}"
            );
        }
    }
}
