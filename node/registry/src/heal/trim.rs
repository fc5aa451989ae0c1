//! Dropping copies that are too many, for example because a node came back after its copies were made elsewhere, and
//! those of a node that drains or is outside their regions, once they are elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt as _;
use metadata::command::{Command, DropPlacement};
use metadata::ids::{NodeId, RuleId};
use metadata::managed::managed;
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use replication::placement;

use crate::failpoints::hit;
use crate::{Registry, RegistryError};

/// Blobs looked at in one round.
const ROUND_BLOBS: usize = 4_096;

/// Groups remembered, some hundred bytes each. Only a cluster of many nodes has so many; the rest has its turn later.
const GROUPS_MAX: usize = 16_384;

/// Copies dropped at the same time, so that their entries share a sync of the log.
const AT_ONCE: usize = 16;

/// Blobs that have the same copies too many: their rules, their holders, and those of the holders whose copies last. When a
/// node of them goes or comes back they are another group, so a node that flaps has nothing dropped.
type SurplusGroup = (Vec<RuleId>, Vec<NodeId>, Vec<NodeId>);

/// Since when, in log time, this node has seen too many copies. What makes them too many, a node that comes back or another
/// rule, happens to whole groups: however many blobs there are, they wait together.
#[derive(Debug, Default)]
pub(super) struct Surplus {
    since: BTreeMap<SurplusGroup, u64>,
}

impl Surplus {
    /// Those of the groups with too many copies that have waited for `delay_ms`.
    fn due(
        &mut self,
        groups: BTreeSet<SurplusGroup>,
        now_ms: u64,
        delay_ms: u64,
    ) -> BTreeSet<SurplusGroup> {
        self.since.retain(|group, _| groups.contains(group));
        for group in groups {
            if self.since.len() == GROUPS_MAX {
                break;
            }
            self.since.entry(group).or_insert(now_ms);
        }
        let due = self.since.iter();
        let due = due.filter(|(_, since)| now_ms.saturating_sub(**since) >= delay_ms);
        due.map(|(group, _)| group.clone()).collect()
    }
}

impl Registry {
    /// Drops the copies of this node that were too many for long enough.
    pub(crate) async fn trim_surplus(self: &Arc<Self>) -> crate::Result<()> {
        if self.replication.is_any_comparing() {
            return Ok(());
        }
        let trimmed = async { self.drop_copies(self.due_surplus()?).await }.await;
        trimmed.and(self.give_up_displaced().await)
    }

    fn due_surplus(&self) -> crate::Result<Vec<Digest>> {
        let me = self.log.node_id();
        let seen = self.look(|view| Ok((surplus_groups(view, me)?, query::time(view)?.0.0)));
        let (mut groups, now_ms) = seen?.value;
        // A node that has never reached the bucket does not rely on it.
        if !self
            .replication
            .objects()
            .is_some_and(|objects| objects.is_verified())
        {
            groups.retain(|(_, holders, _)| !holders.contains(&NodeId::BUCKET));
        }
        let delay_ms = self.options.get().heal.trim_delay_ms;
        let due = self.heal.memory().surplus.due(groups, now_ms, delay_ms);
        match due.is_empty() {
            true => Ok(Vec::new()),
            false => Ok(self.look(|view| surplus_of(view, me, &due))?.value),
        }
    }

    async fn drop_copies(&self, digests: Vec<Digest>) -> crate::Result<()> {
        let node = self.log.node_id();
        let drop_one = |digest: Digest| async move {
            let command = Command::DropPlacement(DropPlacement { node, digest });
            // The floor is checked in the order of the log: what is refused was not too many after all.
            let dropped = match hit("trim_before_propose") {
                Ok(()) => self.upkeep(command).await,
                Err(error) => Err(error),
            };
            match dropped {
                Ok(_) => {
                    self.unlink(&digest).await;
                    self.heal.memory().counts.trimmed += 1;
                }
                Err(error @ RegistryError::Unavailable(_)) => return Err(error),
                Err(error) => tracing::debug!(%digest, error = %error, "failed to drop a copy"),
            }
            Ok(())
        };
        let drops = futures::stream::iter(digests)
            .map(drop_one)
            .buffer_unordered(AT_ONCE);
        drops.collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Drops the copies that only wait for others to be made: those of a node that drains, and those where no rule allows
    /// them. There is no delay, because neither comes and goes by itself.
    async fn give_up_displaced(&self) -> crate::Result<()> {
        let displaced = self.look(|view| displaced_of(view, self.log.node_id()))?;
        self.drop_copies(displaced.value).await
    }
}

/// Blobs of which `me` has a copy that does not count towards what their rules ask for, while others have all of that.
fn displaced_of(view: &dyn MetadataView, me: NodeId) -> Result<Vec<Digest>, ViewError> {
    // What is on a node that was not heard of for a while may be wanted again.
    let state = query::node(view, me)?.map(|me| me.state);
    let Some(state) = state.filter(|state| !state.is_down) else {
        return Ok(Vec::new());
    };
    // Autopilot takes its drain back when the node returns, and drops the copies itself when it removes the node.
    if state.is_draining && managed(view, me)?.0.is_retired {
        return Ok(Vec::new());
    }
    let found = query::blobs_of_groups(view, ROUND_BLOBS, |topology, group| {
        group.holders.contains(&me)
            && !topology.is_lasting(&group.rules, me)
            && topology.is_settled(&group.rules, &group.holders)
    })?;
    let mut displaced: Vec<Digest> = found.into_iter().map(|(digest, _)| digest).collect();
    if state.is_draining && displaced.is_empty() {
        // Condemned blobs are in no group. Nobody relies on them, but while they are counted here the node cannot go.
        for digest in query::blobs_of_node(view, me, None, ROUND_BLOBS)? {
            let blob = query::blob(view, &digest)?;
            if blob.is_some_and(|blob| blob.condemned_since.is_some()) {
                displaced.push(digest);
            }
        }
    }
    Ok(displaced)
}

/// The groups of which `me` has copies and that have too many.
fn surplus_groups(
    view: &dyn MetadataView,
    me: NodeId,
) -> Result<BTreeSet<SurplusGroup>, ViewError> {
    let topology = Topology::load(view)?;
    let groups = query::blob_groups(view)?;
    let groups = groups.iter().filter(|group| group.holders.contains(&me));
    let surplus = groups.filter_map(|group| surplus_group(&topology, group));
    Ok(surplus.collect())
}

fn surplus_group(topology: &Topology, group: &BlobGroup) -> Option<SurplusGroup> {
    let BlobGroup { rules, holders, .. } = group;
    let has_surplus = !topology.surplus(rules, holders, holders).is_empty();
    let lasting = || topology.lasting(rules, holders);
    has_surplus.then(|| (rules.clone(), holders.clone(), lasting()))
}

/// Blobs of these groups of which `me` has a copy too many: each node can tell by itself whose copies are the surplus
/// ones.
fn surplus_of(
    view: &dyn MetadataView,
    me: NodeId,
    groups: &BTreeSet<SurplusGroup>,
) -> Result<Vec<Digest>, ViewError> {
    let topology = Topology::load(view)?;
    let found = query::blobs_of_groups(view, ROUND_BLOBS, |topology, group| {
        surplus_group(topology, group).is_some_and(|group| groups.contains(&group))
    })?;
    let is_mine = |digest: &Digest, group: &BlobGroup| {
        let order = placement::order(&digest.to_key(), &topology, &group.holders);
        let surplus = topology.surplus(&group.rules, &group.holders, &order);
        surplus.contains(&me)
    };
    let mine = found.into_iter();
    let mine = mine.filter(|(digest, group)| is_mine(digest, group));
    Ok(mine.map(|(digest, _)| digest).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(holders: &[u64], lasting: &[u64]) -> SurplusGroup {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        (vec![RuleId::DEFAULT], nodes(holders), nodes(lasting))
    }

    #[test]
    fn a_group_waits_once_and_anew_when_a_node_of_it_comes_back() {
        let mut surplus = Surplus::default();
        let mut due = |groups: &[&SurplusGroup], now_ms| -> Vec<bool> {
            let seen = groups.iter().map(|group| (*group).clone()).collect();
            let due = surplus.due(seen, now_ms, 100);
            groups.iter().map(|group| due.contains(*group)).collect()
        };
        let (whole, other) = (group(&[1, 2, 3, 4], &[1, 2, 3, 4]), group(&[1, 2], &[1, 2]));
        let without_one = group(&[1, 2, 3, 4], &[2, 3, 4]);
        assert_eq!(due(&[&whole], 0), [false]);
        assert_eq!(due(&[&whole, &other], 99), [false, false]);
        assert_eq!(due(&[&whole, &other], 100), [true, false]);
        assert_eq!(due(&[&without_one, &other], 150), [false, false]);
        assert_eq!(due(&[&whole, &other], 199), [false, true]);
        assert_eq!(due(&[&whole], 298), [false]);
        assert_eq!(due(&[&whole], 299), [true]);
    }

    #[test]
    fn memory_is_bounded_and_the_rest_has_its_turn() {
        let mut surplus = Surplus::default();
        let mut groups: BTreeSet<SurplusGroup> = (0..=GROUPS_MAX as u64)
            .map(|node| group(&[node], &[node]))
            .collect();
        surplus.due(groups.clone(), 0, 100);
        let due = surplus.due(groups.clone(), 100, 100);
        assert_eq!(due.len(), GROUPS_MAX);
        groups.retain(|group| !due.contains(group));
        assert!(surplus.due(groups.clone(), 100, 100).is_empty());
        assert_eq!(surplus.due(groups.clone(), 200, 100), groups);
    }
}
