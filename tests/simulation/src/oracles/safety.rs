//! What must hold at every moment. Clients check the answers that they get themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::ControlFlow;

use ::tests::linearizability::check_revisions;
use metadata::invariants;
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use storage::blob::BlobStore as _;
use storage::state::StateStore as _;

use crate::cluster::Cluster;
use crate::ledger::Fate;
use crate::lock;
use crate::plan::REGIONS;
use crate::report::Rule;

/// Remembers the hash of the state at each log index that it has seen, and on which machine.
#[derive(Default)]
pub(crate) struct Safety(BTreeMap<u64, (u64, usize)>);

impl Safety {
    pub(crate) async fn check(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        self.check_states(cluster)?;
        let disks = disks(cluster).await?;
        for image in cluster.ledger.with(Fate::Live) {
            let is_stored = |digest| {
                disks
                    .iter()
                    .any(|(machine, blobs)| cluster.is_holder(*machine) && blobs.contains(digest))
            };
            if let Some(blob) = image.blobs.iter().find(|blob| !is_stored(&blob.digest)) {
                cluster.found(
                    Rule::LostBlob,
                    format!(
                        "{image} was acknowledged, but no holder has {}",
                        blob.digest
                    ),
                );
            }
        }
        check_residency(cluster, &disks);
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

/// The blobs on each machine, whether it runs or not.
pub(crate) async fn disks(cluster: &Cluster) -> anyhow::Result<BTreeMap<usize, BTreeSet<Digest>>> {
    let mut disks = BTreeMap::new();
    for machine in 0..cluster.machines.len() {
        let blobs = cluster.blobs(machine).list(None, usize::MAX).await?;
        disks.insert(machine, blobs.into_iter().map(|blob| blob.digest).collect());
    }
    Ok(disks)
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
