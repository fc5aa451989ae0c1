//! Checks whether the cluster would survive the loss of a region or a zone, and which of its nodes cannot reach each
//! other.

use metadata::ids::NodeId;
use metadata::placement::{DomainKind, Goal, Topology};
use metadata::query;
use metadata::survival::{self, Layout, Risk};
use proto::admin::{Findings, StatusReply, Survival, ZoneSurvival};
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
        let has_regions = |topology: &Topology| topology.regions().len() >= 2;
        self.assess(registry, voters, has_regions, |layout| {
            let (risks, unexpected_risks) = texts(layout.assess());
            Survival {
                goal: layout
                    .topology
                    .goal
                    .map(Goal::name)
                    .unwrap_or_default()
                    .to_owned(),
                can_lose_any_region: risks.is_empty(),
                risks,
                unexpected_risks,
                lost_regions: layout.topology.lost_regions.clone(),
            }
        })
        .await
    }

    /// Assesses whether the cluster would survive the loss of any one zone. Returns `None` unless a voter or spare has
    /// a zone.
    #[crate::boxed]
    pub async fn zone_survival(
        &self,
        registry: &Registry,
        voters: &[NodeId],
    ) -> Result<Option<ZoneSurvival>> {
        let has_zone = |topology: &Topology| !topology.domains(DomainKind::Zone).is_empty();
        self.assess(registry, voters, has_zone, |layout| {
            let (risks, unexpected_risks) = texts(layout.assess_zones());
            ZoneSurvival {
                can_lose_any_zone: risks.is_empty(),
                risks,
                unexpected_risks,
                lost_zones: layout.topology.lost_zones.clone(),
            }
        })
        .await
    }

    /// Returns a warning if a node is draining and, as a result, pushes would fail if one more node failed.
    pub(super) async fn drain_warning(&self, registry: &Registry) -> Result<Option<String>> {
        let has_drain =
            |topology: &Topology| topology.nodes.values().any(|node| node.state.is_draining);
        // Pass no voters, because the warning is only about blob copies.
        let warning = self.assess(registry, &[], has_drain, |layout| layout.drain_warning());
        Ok(warning.await?.flatten())
    }

    /// Returns a warning for each set of repositories whose pushes fail while a single node is stopped.
    pub(super) async fn stop_warnings(&self, registry: &Registry) -> Result<Vec<String>> {
        let warnings = self.assess(registry, &[], |_| true, |layout| layout.stop_warnings());
        Ok(warnings.await?.unwrap_or_default())
    }

    /// Calls `report` with the cluster's layout as this node sees it. Returns `None` if `is_relevant` is false for the
    /// topology.
    async fn assess<T>(
        &self,
        registry: &Registry,
        voters: &[NodeId],
        is_relevant: impl Fn(&Topology) -> bool,
        report: impl Fn(&Layout<'_>) -> T,
    ) -> Result<Option<T>> {
        let topology = self.look(|view| Ok(Topology::load(view)?))?;
        if !is_relevant(&topology) {
            return Ok(None);
        }
        let topology = topology.seen_by(|node| registry.reaches(node));
        let unwritable = registry.unwritable().await;
        self.look(|view| {
            Ok(Some(report(&Layout {
                topology: &topology,
                voters,
                groups: &query::blob_groups(view)?,
                cut_pairs: &registry.connectivity().cut_pairs(),
                unwritable: &unwritable,
                has_bucket: registry.has_bucket() && !topology.leaves_bucket,
            })))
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

/// Returns two lists: the texts of all risks, and the texts of the risks that are unexpected (not `is_chosen`).
fn texts(risks: Vec<Risk>) -> (Vec<String>, Vec<String>) {
    let unexpected = risks.iter().filter(|risk| !risk.is_chosen);
    let unexpected = unexpected.map(|risk| risk.text.clone()).collect();
    (
        risks.into_iter().map(|risk| risk.text).collect(),
        unexpected,
    )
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
            "the link from node {node} to node {peer} passes pings but no data, so the link is \
             treated as down; check its MTU in both directions"
        )
    }));
    warnings.extend(registry.awaits_offer().await.then(|| {
        format!("node {node} has rejoined, and is verifying the blobs that are still on its disk")
    }));
}

/// Returns warnings about the risks of losing a region or a zone.
pub(super) fn warnings(status: &StatusReply) -> Vec<String> {
    let regions = status.survival.iter().flat_map(region_warnings);
    let zones = status
        .zone_survival
        .iter()
        .flat_map(|zones| zones.unexpected_risks.clone());
    regions.chain(zones).collect()
}

/// Returns warnings about the risks of losing a region. If the operator has chosen to survive only the loss of a zone,
/// the risks that follow from this choice are omitted.
fn region_warnings(survival: &Survival) -> Vec<String> {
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
