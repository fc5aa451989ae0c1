//! Decides for which exports the cluster keeps the stored state. A delta can only be based on an export whose state is
//! kept.
//!
//! A chain is a full export and the deltas that follow it. Each site that receives snapshots usually has its own chain.
//! Each chain therefore keeps its newest exports, regardless of how many exports the other chains have.

use std::collections::{BTreeSet, HashMap};

use proto::resource::SnapshotRecord;

use super::RECORDS_MAX;

/// This many of the newest exports are kept, regardless of the chain that they belong to.
const NEWEST_OVERALL: usize = 50;
/// The number of newest exports that are kept on each branch of a chain.
const NEWEST_OF_CHAIN: usize = 5;
const BYTES_MAX: u64 = 256 << 20;
/// The maximum number of unfinished exports to keep. Older unfinished exports are considered abandoned.
const UNFINISHED_MAX: usize = 10;

/// A group of exports. The groups take turns to keep one export each, until the stored states reach `BYTES_MAX`.
#[derive(PartialEq, Eq, Hash)]
enum Group<'a> {
    /// A chain with deltas, named by the ID of its oldest known export.
    Chain(&'a str),
    /// The full exports that have the same selection and are not the base of any delta. They form one group, so that a
    /// job that makes a full export every hour cannot crowd out the chains.
    Full(&'a [String], &'a [String], &'a str),
}

/// Returns each export's group, and its distance from the end of its chain. The distance is the number of deltas up to
/// the nearest export that is not the base of any delta. `exports` must be ordered newest first.
fn positions<'a>(exports: &[&'a SnapshotRecord]) -> Vec<(Group<'a>, usize)> {
    let mut roots = HashMap::<&str, &str>::new();
    for export in exports.iter().rev() {
        let root = match export.base.as_str() {
            "" => export.id.as_str(),
            base => roots.get(base).copied().unwrap_or(base),
        };
        roots.insert(&export.id, root);
    }
    let mut distances = HashMap::<&str, usize>::new();
    let position = |export: &&'a SnapshotRecord| {
        let distance = distances.get(export.id.as_str()).copied().unwrap_or(0);
        let of_base = distances.entry(&export.base).or_insert(usize::MAX);
        *of_base = (distance + 1).min(*of_base);
        let group = if export.base.is_empty() && distance == 0 {
            Group::Full(&export.repositories, &export.tags, &export.imageset)
        } else {
            Group::Chain(roots.get(export.id.as_str()).copied().unwrap_or_default())
        };
        (group, distance)
    };
    exports.iter().map(position).collect()
}

/// Returns the IDs of the exports that keep their state. `exports` must be ordered newest first. The export
/// `just_finished` is always kept.
pub(super) fn kept<'a>(
    exports: impl Iterator<Item = &'a SnapshotRecord>,
    just_finished: &str,
) -> BTreeSet<String> {
    let (finished, unfinished): (Vec<_>, Vec<_>) =
        exports.partition(|export| export.finished || export.id == just_finished);
    let (mut turns, mut wanted) = (HashMap::<_, usize>::new(), Vec::new());
    for (age, (export, (group, distance))) in finished.iter().zip(positions(&finished)).enumerate()
    {
        let is_near_end = distance < NEWEST_OF_CHAIN;
        if let Some(bytes) = export
            .state_bytes
            .filter(|_| is_near_end || age < NEWEST_OVERALL)
        {
            // If the size limit does not allow keeping everything, each group keeps its newest export before any group
            // keeps its second newest.
            let turn = turns.entry((group, is_near_end)).or_default();
            // The base of the newest delta takes its group's second turn at the latest. If the receipt for the newest
            // delta arrives late, the next delta must use the same base.
            let is_latest_base = finished
                .first()
                .is_some_and(|newest| newest.base == export.id);
            let own_turn = if is_latest_base { 1.min(*turn) } else { *turn };
            let priority = (export.id != just_finished, !is_near_end, own_turn, age);
            wanted.push((priority, bytes, &export.id));
            *turn += 1;
        }
    }
    wanted.sort();
    let (mut kept, mut total_bytes) = (BTreeSet::new(), 0);
    for (_, bytes, id) in wanted {
        if id == just_finished || (total_bytes + bytes <= BYTES_MAX && kept.len() < RECORDS_MAX) {
            total_bytes += bytes;
            kept.insert(id.clone());
        }
    }
    let unfinished = unfinished.into_iter().take(UNFINISHED_MAX);
    kept.extend(unfinished.map(|export| export.id.clone()));
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finishes exports one at a time, as the cluster does. Each is given by its ID and its base.
    fn survivors(exports: impl Iterator<Item = (String, String)>, bytes: u64) -> BTreeSet<String> {
        let (mut records, mut ids) = (Vec::<SnapshotRecord>::new(), BTreeSet::new());
        for (id, base) in exports {
            records.push(SnapshotRecord {
                id: id.clone(),
                base,
                finished: true,
                state_bytes: Some(bytes),
                ..SnapshotRecord::default()
            });
            ids = kept(records.iter().rev(), &id);
            for record in records.iter_mut().filter(|one| !ids.contains(&one.id)) {
                record.state_bytes = None;
            }
        }
        ids
    }

    fn chain(name: &str, base: &str, length: usize) -> impl Iterator<Item = (String, String)> {
        (0..length).map(move |at| match at {
            0 => (format!("{name}0"), base.to_owned()),
            _ => (format!("{name}{at}"), format!("{name}{}", at - 1)),
        })
    }

    fn has_all(ids: &BTreeSet<String>, wanted: &[&str]) -> bool {
        wanted.iter().all(|id| ids.contains(*id))
    }

    #[test]
    fn a_busy_chain_does_not_expire_a_quiet_one() {
        // The busy site starts from its own full export, or from the one that the quiet site got too.
        for base in ["", "quiet0"] {
            let ids = survivors(chain("quiet", "", 8).chain(chain("busy", base, 80)), 1);
            assert!(has_all(&ids, &["quiet3", "quiet7", "busy30", "busy79"]));
            assert_eq!(ids.len(), NEWEST_OVERALL + NEWEST_OF_CHAIN);
        }
    }

    #[test]
    fn the_size_limit_is_shared_between_chains() {
        let ids = survivors(
            chain("quiet", "", 8).chain(chain("busy", "", 80)),
            BYTES_MAX / 4,
        );
        assert_eq!(
            Vec::from_iter(ids),
            ["busy78", "busy79", "quiet6", "quiet7"]
        );

        let full = (0..80).map(|at| (format!("full{at}"), String::new()));
        let ids = survivors(chain("quiet", "", 8).chain(full), BYTES_MAX / 4);
        assert_eq!(
            Vec::from_iter(ids),
            ["full78", "full79", "quiet6", "quiet7"]
        );
    }

    #[test]
    fn a_base_stays_while_deltas_wait_for_a_newer_receipt() {
        let deltas = (0..80).map(|at| (format!("delta{at}"), "first0".to_owned()));
        let ids = survivors(chain("first", "", 1).chain(deltas), BYTES_MAX / 4);
        assert!(ids.contains("first0"));
    }
}
