//! Checks whether the cluster would survive the loss of a region, and which of its nodes cannot reach each other.

use metadata::ids::NodeId;
use metadata::placement::{Goal, Topology};
use metadata::query;
use metadata::survival::{self, Layout};
use proto::admin::{Findings, Survival};
use registry::Registry;

use crate::{Admin, Result};

impl Admin {
    /// Assesses whether the cluster would survive the loss of any one region. Returns `None` unless the voters and
    /// spares span at least two regions.
    #[crate::boxed]
    pub async fn survival(
        &self,
        registry: &Registry,
        voters: &[NodeId],
    ) -> Result<Option<Survival>> {
        let topology = self.look(|view| Ok(Topology::load(view)?))?;
        if topology.regions().len() < 2 {
            return Ok(None);
        }
        let topology = topology.seen_by(|node| registry.reaches(node));
        let unwritable = registry.unwritable().await;
        self.look(|view| {
            let layout = Layout {
                topology: &topology,
                voters,
                groups: &query::blob_groups(view)?,
                cut_pairs: &registry.connectivity().cut_pairs(),
                unwritable: &unwritable,
                has_bucket: registry.has_bucket() && !topology.leaves_bucket,
            };
            let risks = layout.assess();
            let unexpected = risks.iter().filter(|risk| !risk.is_chosen);
            Ok(Some(Survival {
                goal: topology.goal.map(Goal::name).unwrap_or_default().to_owned(),
                can_lose_any_region: risks.is_empty(),
                unexpected_risks: unexpected.map(|risk| risk.text.clone()).collect(),
                risks: risks.into_iter().map(|risk| risk.text).collect(),
                lost_regions: topology.lost_regions.clone(),
            }))
        })
    }

    pub(super) fn unsatisfiable_rules(&self) -> Result<Vec<String>> {
        self.look(|view| {
            let topology = Topology::load(view)?;
            Ok(survival::unsatisfiable(
                &topology,
                &query::blob_groups(view)?,
            ))
        })
    }
}

/// Adds warnings about the broken network links that this node knows of, and a warning if it is still verifying its
/// blobs after rejoining.
pub(super) async fn note_links(findings: &mut Findings, node: NodeId, registry: &Registry) {
    let pairs = registry.connectivity().cut_pairs().into_iter();
    let warnings = &mut findings.warnings;
    warnings.extend(pairs.map(|(one, other)| {
        format!("nodes {one} and {other} are both running, and cannot reach each other")
    }));
    warnings.extend(registry.blocked_peers().into_iter().flatten().map(|peer| {
        format!(
            "the link from node {node} to node {peer} passes pings but no data, so it is treated \
             as down; check its MTU in both directions"
        )
    }));
    warnings.extend(registry.awaits_offer().await.then(|| {
        format!("node {node} has rejoined, and is verifying the blobs that are still on its disk")
    }));
}

/// Returns warnings about the risks of losing a region. If the operator has chosen to survive only the loss of a zone,
/// the risks that follow from this choice are omitted.
pub(super) fn warnings(survival: &Survival) -> Vec<String> {
    let choose = "this cluster has several regions and no survival goal. To survive the loss of a whole \
         region, run `clusterctl placement goal region`. If surviving the loss of one zone is \
         enough, run `clusterctl placement goal zone`";
    let risks = survival
        .risks
        .iter()
        .filter(|risk| {
            survival.goal != Goal::Zone.name() || survival.unexpected_risks.contains(risk)
        })
        .cloned();
    survival
        .goal
        .is_empty()
        .then(|| choose.to_owned())
        .into_iter()
        .chain(risks)
        .collect()
}
