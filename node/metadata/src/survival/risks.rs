//! Describes why a cluster would not survive the loss of a region or a zone, and what the operator can do about it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Layout, Risk};
use crate::ids::{NodeId, RuleId};
use crate::placement::{Acknowledgement, Domain, DomainKind, Goal, REGIONS_FOR_QUORUM, Topology};

const CHOOSE_REGION: &str = "run `clusterctl placement goal region`";

impl Risk {
    fn unexpected(text: String) -> Risk {
        Risk {
            text,
            is_chosen: false,
        }
    }

    fn chosen(text: String) -> Risk {
        Risk {
            text,
            is_chosen: true,
        }
    }
}

impl Layout<'_> {
    /// Returns the reasons why the cluster would not survive the loss of some region, each with its remedy. The list is
    /// empty if it would survive the loss of any one region.
    pub fn risks(&self) -> Vec<String> {
        self.assess().into_iter().map(|risk| risk.text).collect()
    }

    /// Like [`Layout::risks`], but also says which risks result from the operator's settings.
    pub fn assess(&self) -> Vec<Risk> {
        let topology = self.topology;
        let regions = topology.domains(DomainKind::Region).into_iter();
        let mut risks = Vec::from_iter(regions.flat_map(|region| self.risks_of(region)));
        let unlabelled = topology
            .voters_and_spares()
            .filter(|(_, node)| node.profile.region.is_empty());
        risks.extend(unlabelled.map(|(id, _)| {
            Risk::unexpected(format!(
                "node {id} has no region, so Argosy cannot tell which regional outage would \
                 affect the node; set node.region"
            ))
        }));
        risks.extend(self.has_bucket.then(|| {
            let text = "pushes are acknowledged by the bucket, whose region is unknown; make sure that \
                 the storage provider replicates the bucket to another region";
            Risk::chosen(text.to_owned())
        }));
        for risk in &mut risks {
            risk.is_chosen |= topology.goal == Some(Goal::Zone);
        }
        self.failing_pushes().into_iter().chain(risks).collect()
    }

    /// Returns the reasons why the cluster would not survive the loss of some zone. A node without a zone label is a
    /// zone of its own. If the nodes' labels name fewer than two zones, every risk is attributed to the operator's
    /// settings (`is_chosen`).
    pub fn assess_zones(&self) -> Vec<Risk> {
        let topology = self.topology;
        let members = topology.voters_and_spares();
        let zones = members.map(|(id, node)| Domain::zone_of(*id, &node.profile));
        let zones = Vec::from_iter(BTreeSet::from_iter(zones));
        if let [zone] = zones[..] {
            return vec![Risk::chosen(format!(
                "all nodes are in {zone}; to survive its loss, add nodes in two other zones"
            ))];
        }
        let mut risks = Vec::from_iter(self.failing_pushes());
        for risk in zones
            .iter()
            .flat_map(|zone| self.risks_of(self.widen(*zone)))
        {
            if !risks.contains(&risk) {
                risks.push(risk);
            }
        }
        let has_few_zones = topology.domains(DomainKind::Zone).len() < 2;
        for risk in &mut risks {
            risk.is_chosen |= has_few_zones;
        }
        risks
    }

    /// Returns the domain under which the loss of `zone` is reported. If the report on regions already describes the
    /// same loss, this is the zone's region, so that `health` prints the risk only once. Otherwise it is the zone
    /// itself.
    fn widen<'a>(&'a self, zone: Domain<'a>) -> Domain<'a> {
        let topology = self.topology;
        let is_reported = |region: &Domain<'_>| {
            topology.goal != Some(Goal::Zone)
                && (topology.is_recorded_lost(*region) || self.is_whole_region(zone))
        };
        self.region_around(zone).filter(is_reported).unwrap_or(zone)
    }

    /// Returns the region that contains the zone, or `None` unless the cluster has several regions.
    fn region_around(&self, zone: Domain<'_>) -> Option<Domain<'_>> {
        let mut members = self.topology.voters_and_spares();
        let (_, inside) = members.find(|(id, node)| zone.contains(**id, &node.profile))?;
        Domain::region_of(&inside.profile).filter(|_| self.topology.regions().len() > 1)
    }

    /// Returns true if the cluster has several regions, and the zone is the only one in its region.
    fn is_whole_region(&self, zone: Domain<'_>) -> bool {
        self.region_around(zone).is_some_and(|region| {
            self.topology.voters_and_spares().all(|(id, node)| {
                zone.contains(*id, &node.profile) == region.contains(*id, &node.profile)
            })
        })
    }

    /// Returns a warning if a drain is the reason why one more node failure would stop pushes.
    pub fn drain_warning(&self) -> Option<String> {
        let nodes = &self.topology.nodes;
        let (draining, _) = nodes
            .iter()
            .find(|(_, node)| node.holds() && node.state.is_draining && !node.state.is_down)?;
        let mut undrained = self.topology.clone();
        for node in undrained.nodes.values_mut() {
            node.state.is_draining &= node.state.is_down;
        }
        let fragile_rules = |topology: &Topology| {
            // The stored blobs do not affect whether pushes stop.
            let layout = Layout {
                topology,
                groups: &[],
                ..*self
            };
            let members = layout.members().into_iter();
            BTreeSet::from_iter(
                members.flat_map(|node| layout.impact(Domain::Node(node)).stops_pushes),
            )
        };
        let (now, without_drain) = (fragile_rules(self.topology), fragile_rules(&undrained));
        let mut rules = Vec::from_iter(self.rules());
        rules.retain(|rule| now.contains(rule) && !without_drain.contains(rule));
        (!rules.is_empty()).then(|| {
            format!(
                "node {draining} is draining, so pushes to {} stop if another node fails; add a \
                 storage node, or cancel the drain",
                self.names(&rules)
            )
        })
    }

    /// Returns a warning for each set of repositories whose pushes fail while a single node is stopped.
    pub fn stop_warnings(&self) -> Vec<String> {
        // The stored blobs do not affect whether pushes stop.
        let layout = Layout {
            groups: &[],
            ..*self
        };
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        for node in layout.members() {
            let rules = layout.impact(Domain::Node(node)).stops_pushes;
            if !rules.is_empty() {
                nodes.entry(rules).or_default().push(node.to_string());
            }
        }
        let warnings = nodes.into_iter().map(|(rules, nodes)| {
            format!(
                "pushes to {} fail while node {} is stopped, because too few other nodes can store \
                 their blobs",
                self.names(&rules),
                nodes.join(" or ")
            )
        });
        warnings.collect()
    }

    fn failing_pushes(&self) -> Option<Risk> {
        let stopped = Vec::from_iter(self.rules().filter(|rule| !self.takes_pushes(*rule)));
        (!stopped.is_empty()).then(|| {
            Risk::unexpected(format!(
                "pushes to {} fail now: too many of the nodes that store their blobs are \
                 unreachable, down or full",
                self.names(&stopped)
            ))
        })
    }

    /// Describes the consequences of losing the domain. If the domain is already lost, reports that fact instead.
    fn risks_of(&self, domain: Domain<'_>) -> Vec<Risk> {
        if self.topology.is_recorded_lost(domain) {
            return vec![Risk::unexpected(format!(
                "{domain} is lost: the leader has not reached any of its storage nodes for 15 \
                 seconds, so pushes no longer wait for copies there"
            ))];
        }
        let mut impact = self.impact(domain);
        let is_resident = |rule: &RuleId| self.is_confined(*rule, domain);
        let resident = Vec::from_iter(self.rules().filter(is_resident));
        impact
            .stops_pushes
            .retain(|rule| !resident.contains(rule) && !impact.stops_quorum);
        impact.loses_pushes.retain(|rule| !resident.contains(rule));
        let (single, local): (Vec<_>, Vec<_>) = impact
            .loses_pushes
            .iter()
            .partition(|rule| self.topology.least_copies(&[**rule]) < 2);
        let (strict, short): (Vec<_>, Vec<_>) = impact.stops_pushes.iter().partition(|rule| {
            let terms = self.topology.terms(**rule);
            terms.is_some_and(|terms| terms.acknowledgement != Acknowledgement::Majority)
        });
        let mut risks = Vec::new();
        let mut note = |effect: &str, remedy: &str, is_chosen: bool| {
            let text = format!("losing {domain} {effect}; {remedy}");
            risks.push(Risk { text, is_chosen });
        };
        if impact.stops_quorum {
            note("stops the quorum", &self.quorum_remedy(domain), false);
        }
        let kind = domain.kind().name();
        let (stops, loses) = ("stops pushes to", "can lose the latest pushes to");
        let keep_backups = format!("a placement rule allows no other {kind}, so keep backups");
        let single_copy = "these pushes wait for a single copy".to_owned();
        let elsewhere = self.remedy(domain, format!("add storage nodes in another {kind}"));
        for (effect, rules, remedy, is_chosen) in [
            (stops, &short, self.holders_remedy(domain, &short), false),
            (stops, &strict, self.holders_remedy(domain, &strict), true),
            ("loses", &resident, keep_backups, true),
            (loses, &single, single_copy, true),
            (loses, &local, elsewhere, false),
        ] {
            if !rules.is_empty() {
                note(
                    &format!("{effect} {}", self.names(rules)),
                    &remedy,
                    is_chosen,
                );
            }
        }
        if impact.loses_blobs > 0 {
            let count = impact.loses_blobs;
            let effect = format!("loses the blobs that have no copy in another {kind} ({count})");
            note(&effect, &self.repair_remedy(domain.kind()), false);
        }
        risks
    }

    fn repair_remedy(&self, kind: DomainKind) -> String {
        if kind == DomainKind::Region && self.topology.goal != Some(Goal::Region) {
            return CHOOSE_REGION.to_owned();
        }
        format!(
            "repair will copy these blobs as soon as another {} has a storage node with free space",
            kind.name()
        )
    }

    fn holders_remedy(&self, domain: Domain<'_>, rules: &[RuleId]) -> String {
        let kind = domain.kind().name();
        let mut advice = format!("add storage nodes with free space in the other {kind}s");
        if rules.iter().any(|rule| *rule != RuleId::DEFAULT) {
            advice.push_str(", or relax the placement rule");
        }
        self.remedy(domain, advice)
    }

    fn quorum_remedy(&self, domain: Domain<'_>) -> String {
        let remaining = self.topology.remaining(self.voters, domain);
        let present = self.topology.present(&remaining);
        let absent = remaining.iter().find(|voter| !present.contains(voter));
        let is_cause = |(one, other): &&(NodeId, NodeId)| match absent {
            Some(voter) => [one, other].contains(&voter),
            None => remaining.contains(one) && remaining.contains(other),
        };
        if let Some((one, other)) = self.cut_pairs.iter().find(is_cause) {
            return format!("repair the link between nodes {one} and {other}");
        }
        if let Some(voter) = absent {
            return format!("voter {voter} does not respond, so start or replace it");
        }
        let kind = domain.kind().name();
        let members = self.topology.voters_and_spares();
        let staying = members.filter(|(_, node)| node.state.is_up());
        let usable = staying.filter_map(|(_, node)| domain.kind().named(&node.profile));
        let advice = if BTreeSet::from_iter(usable).len() < REGIONS_FOR_QUORUM {
            format!(
                "fewer than three {kind}s have a node that is neither down nor draining, so start \
                 or add a node in a third {kind}, or cancel the drain"
            )
        } else {
            format!(
                "autopilot spreads the voters over the {kind}s. Check that autopilot is enabled, \
                 and that each {kind} has a node that all other nodes can reach"
            )
        };
        self.remedy(domain, advice)
    }

    /// Returns the step that would enable spreading over this kind of domain, such as adding a third zone. Returns
    /// `otherwise` if no such step is needed.
    fn remedy(&self, domain: Domain<'_>, otherwise: String) -> String {
        let (topology, kind) = (self.topology, domain.kind());
        if topology.domains(kind).len() < REGIONS_FOR_QUORUM {
            format!("add a node or a witness in a third {}", kind.name())
        } else if kind == DomainKind::Region && !topology.spans(kind) {
            CHOOSE_REGION.to_owned()
        } else if !topology.spans(kind) {
            "finish the upgrade, because spreading votes and pushes over zones requires feature level 7"
                .to_owned()
        } else if kind == DomainKind::Zone && self.is_whole_region(domain) {
            let advice = "this zone is the only one in its region, so add a storage node in a second zone there";
            if topology.regions().len() < REGIONS_FOR_QUORUM {
                advice.to_owned()
            } else {
                format!("{advice}, or {CHOOSE_REGION}")
            }
        } else if topology.remaining(&topology.up(), domain).is_empty() {
            format!("add a storage node in a second {}", kind.name())
        } else {
            otherwise
        }
    }

    fn names(&self, rules: &[RuleId]) -> String {
        let known = &self.topology.rules.rules;
        let name = |rule: &RuleId| match known.iter().find(|known| known.id == *rule) {
            Some(known) => known.repositories.as_str(),
            None if known.is_empty() => "all repositories",
            None => "repositories without a rule",
        };
        Vec::from_iter(rules.iter().map(name)).join(", ")
    }
}
