//! What must hold at every moment. Clients check the answers that they get themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::ControlFlow;

use ::tests::linearizability::check_revisions;
use metadata::ids::NodeId;
use metadata::view::{MetadataView, ViewError};
use metadata::{invariants, query};
use oci::Digest;
use storage::state::StateStore as _;

use crate::cluster::Cluster;
use crate::facts::Facts;
use crate::ledger::Fate;
use crate::lock;
use crate::plan::REGIONS;
use crate::report::Rule;
use crate::stock::Stock;

/// Remembers the hash of the state at each log index that it has seen, and on which machine.
#[derive(Default)]
pub(crate) struct Safety(BTreeMap<u64, (u64, usize)>);

impl Safety {
    pub(crate) async fn check(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        self.check_states(cluster)?;
        let stock = Stock::take(cluster).await?;
        for image in cluster.ledger.with(Fate::Live) {
            let is_stored = |digest| {
                (0..cluster.machines.len())
                    .any(|machine| cluster.is_holder(machine) && stock.has(machine, digest))
            };
            if let Some(blob) = image.blobs.iter().find(|blob| !is_stored(&blob.digest)) {
                cluster.found(
                    Rule::LostBlob,
                    format!(
                        "{image} was acknowledged, but no holder has an intact copy of {}",
                        blob.digest
                    ),
                );
            }
        }
        check_recorded_copies(cluster, &stock)?;
        check_residency(cluster, &stock.disks);
        if let Err(violation) = check_revisions(&lock(&cluster.ledger.shared_tag)) {
            cluster.found(Rule::TagHistory, violation.to_string());
        }
        Ok(())
    }

    fn check_states(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut states = Vec::from_iter(
            cluster
                .machines
                .iter()
                .map(|machine| (machine.index, machine.parts().state.clone())),
        );
        for (machine, state) in &states {
            let (index, hash) = state.look(|view| Ok((view.applied().0, hash(view)?)))?;
            let (known, other) = *self.0.entry(index).or_insert((hash, *machine));
            if known != hash {
                cluster.found(
                    Rule::State,
                    format!("machines {other} and {machine} differ at log index {index}"),
                );
            } else if other != *machine {
                cluster.count("judged: equal states");
            }
        }
        // Only the newest state, since this takes as long as the rest of a step.
        states.sort_by_key(|(_, state)| state.applied().unwrap_or_default().index);
        if let Some((machine, state)) = states.last()
            && let Some(violation) = state.look(invariants::check)?.first()
        {
            cluster.found(Rule::State, format!("machine {machine}: {violation}"));
        }
        Ok(())
    }
}

fn hash(view: &dyn MetadataView) -> Result<u64, ViewError> {
    let mut hasher = DefaultHasher::new();
    view.scan(b"", None, &mut |key, value| {
        (key, value).hash(&mut hasher);
        ControlFlow::Continue(())
    })?;
    Ok(hasher.finish())
}

/// Every copy that the cluster has recorded must be intact on its disk, unless the plan has destroyed it since the
/// cluster last healed.
fn check_recorded_copies(cluster: &Cluster, stock: &Stock) -> anyhow::Result<()> {
    let Some(facts) = Facts::gather(cluster) else {
        return Ok(());
    };
    for member in facts.members.iter().filter(|member| member.is_holder) {
        // Skip a node that has ever applied more of the log than `facts` has. One of those entries may have dropped the
        // copy.
        let is_comparable = |machine: &usize| {
            let parts = cluster.machines[*machine].parts();
            let applied = parts.state.applied().unwrap_or_default().index.0;
            applied.max(parts.applied_before_crash) <= facts.applied
        };
        let Some(machine) = member.machine.filter(is_comparable) else {
            continue;
        };
        let node = NodeId(member.id);
        let recorded = facts
            .state
            .look(|view| query::blobs_of_node(view, node, None, usize::MAX))?;
        let losses = lock(&cluster.losses);
        let is_absent = |digest: &&Digest| {
            !stock.has(machine, digest) && !losses.destroyed.contains(&(machine, **digest))
        };
        cluster.count("judged: disks");
        if let Some(digest) = recorded.iter().find(is_absent) {
            cluster.found(
                Rule::AbsentCopy,
                format!("the cluster records a copy of {digest} on machine {machine}, whose disk has no intact one"),
            );
        }
    }
    Ok(())
}

/// A team's layers may be wherever any of its rules so far allowed, also on a machine that has since left that region.
fn check_residency(cluster: &Cluster, disks: &BTreeMap<usize, BTreeSet<Digest>>) {
    let versions = lock(&cluster.history).rules.clone();
    for image in cluster.ledger.all() {
        let rules = versions
            .iter()
            .map(|rules| rules.iter().find(|rule| rule.team == image.team()));
        let Some(rules) = rules
            .collect::<Option<Vec<_>>>()
            .filter(|rules| !rules.is_empty())
        else {
            continue;
        };
        let is_allowed = |region: &usize| rules.iter().any(|rule| rule.regions.contains(region));
        for (machine, blobs) in disks {
            let parts = cluster.machines[*machine].parts();
            if !is_allowed(&parts.region)
                && !parts.former_regions.iter().any(is_allowed)
                && image.blobs.iter().any(|blob| blobs.contains(&blob.digest))
            {
                let region = REGIONS[parts.region];
                cluster.found(
                    Rule::Residency,
                    format!("a blob of {image} is on machine {machine} in {region}"),
                );
            }
        }
    }
}
