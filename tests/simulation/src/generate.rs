//! Turns a seed into a plan. It knows kinds of fault, and no particular failure.

use ::tests::rng::Rng;

use crate::plan::{
    Action, Goal, LinkFault, Plan, Replacement, Role, Rule, Side, Spec, Step, ZONES,
};

const MACHINES_MAX: usize = 7;
const EPISODES: usize = 6;
/// Past the ten minutes after which a node is marked down.
const LONG_OUTAGE_SECONDS: u64 = 605;
/// Enough to keep a slow repair busy for minutes.
const BURST: usize = 20;

/// The same plan for the same seed.
pub fn plan(seed: u64) -> Plan {
    let mut rng = Rng::new(seed, 0);
    let regions = *rng.pick(&[1, 1, 1, 1, 2, 3, 3, 3, 3, 3, 4, 4]);
    let machines = if regions == 1 && rng.percent(65) {
        machines_in_zones(&mut rng)
    } else {
        let has_zones = rng.percent(40);
        machines(&mut rng, regions, has_zones)
    };
    let goal = if rng.percent(20) {
        Goal::Zone
    } else {
        Goal::Region
    };
    let slow_syncs = rng.percent(40);
    // Each seed leaves out some kinds, so that the others meet more often.
    let mut kinds = Vec::from_iter(KINDS.into_iter().filter(|_| rng.percent(55)));
    kinds.push(*rng.pick(&KINDS));
    let mut generator = Generator {
        slow_repair: rng.percent(50),
        rng,
        regions,
        machines,
        kinds,
        steps: Vec::new(),
        remedies: Vec::new(),
    };
    let rules = generator.rules();
    generator.steps.push(Step(0, Action::Burst(BURST)));
    (0..EPISODES).for_each(|_| generator.episode());
    generator.steps.push(Step(0, Action::Heal));
    Plan {
        seed,
        machines: generator.machines,
        rules,
        slow_repair: generator.slow_repair,
        goal,
        slow_syncs,
        mutant: None,
        planted: None,
        steps: generator.steps,
    }
}

/// Returns machines in the zones of one region. They are distributed as they would be over regions.
fn machines_in_zones(rng: &mut Rng) -> Vec<Spec> {
    let zones = *rng.pick(&[2, 3, 3, 3, 3, ZONES.len()]);
    let mut machines = machines(rng, zones, false);
    // Many clusters grow in one zone only.
    let is_lopsided = rng.percent(50);
    for (index, spec) in machines.iter_mut().enumerate() {
        let zone = std::mem::take(&mut spec.region);
        spec.zone = Some(if is_lopsided && index >= zones {
            0
        } else {
            zone
        });
    }
    machines
}

fn machines(rng: &mut Rng, regions: usize, has_zones: bool) -> Vec<Spec> {
    let count = if regions == 1 {
        1 + rng.index(5)
    } else {
        // Larger clusters have more ways to fail.
        let mut extra = || rng.index(MACHINES_MAX - regions + 1);
        regions + extra().max(extra())
    };
    let has_witness = regions >= 3 && count > regions && rng.percent(35);
    let starts_alone = regions == 1 && rng.percent(25);
    let mut machines = Vec::new();
    for index in 0..count {
        let is_first = index < regions;
        let holding_regions = regions - usize::from(has_witness);
        let role = if has_witness && index == regions - 1 {
            Role::Witness
        } else if !is_first && index == count - 1 && rng.percent(35) {
            Role::Edge
        } else {
            Role::Holder
        };
        let region = match (is_first, rng.percent(75)) {
            (true, _) => index,
            (false, true) => (index - regions) % holding_regions.min(2),
            (false, false) => rng.index(holding_regions),
        };
        machines.push(Spec {
            region,
            zone: (has_zones && rng.percent(90)).then(|| rng.index(2)),
            role,
            joins_later: index > 0 && (starts_alone || rng.percent(10)),
        });
    }
    machines
}

/// Returns the actions that power off the machine's zone and start it again.
fn zone_outage(machine: usize, Spec { region, zone, .. }: Spec) -> (Action, Option<Action>) {
    match zone {
        Some(zone) => (
            Action::LoseZone(region, zone),
            Some(Action::ReturnZone(region, zone)),
        ),
        None => (Action::PowerOff(machine), Some(Action::Start(machine))),
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Crash,
    Restart,
    Wipe,
    BlobDisk,
    Maintenance,
    Corrupt,
    FullDisk,
    HungDisk,
    Skew,
    Region,
    Zone,
    Link(LinkFault),
    Join,
    Drain,
    Relabel,
    Rules,
    Burst,
}

const KINDS: [Kind; 27] = [
    Kind::Crash,
    Kind::Crash,
    Kind::Restart,
    Kind::Wipe,
    Kind::BlobDisk,
    Kind::Maintenance,
    Kind::Maintenance,
    Kind::Maintenance,
    Kind::Corrupt,
    Kind::Zone,
    Kind::Zone,
    Kind::FullDisk,
    Kind::HungDisk,
    Kind::Skew,
    Kind::Region,
    Kind::Region,
    Kind::Region,
    Kind::Link(LinkFault::Cut),
    Kind::Link(LinkFault::Cut),
    Kind::Link(LinkFault::OneWay),
    Kind::Link(LinkFault::Slow),
    Kind::Link(LinkFault::SmallOnly),
    Kind::Join,
    Kind::Drain,
    Kind::Relabel,
    Kind::Rules,
    Kind::Burst,
];

struct Generator {
    rng: Rng,
    regions: usize,
    machines: Vec<Spec>,
    slow_repair: bool,
    kinds: Vec<Kind>,
    steps: Vec<Step>,
    /// The steps that end the faults in force.
    remedies: Vec<Action>,
}

impl Generator {
    /// Faults in quick succession, a verdict, and the end of most faults. The next episode strikes while the cluster recovers.
    fn episode(&mut self) {
        for _ in 0..=self.rng.index(3) {
            self.fault();
        }
        let pause = if self.rng.percent(20) {
            LONG_OUTAGE_SECONDS + self.rng.range(0, 30)
        } else {
            0
        };
        self.steps.push(Step(pause, Action::Judge));
        if self.rng.percent(50) {
            self.steps.push(Step(0, Action::Burst(BURST)));
        }
        for remedy in std::mem::take(&mut self.remedies) {
            if self.rng.percent(80) {
                self.push(remedy);
            } else {
                self.remedies.push(remedy);
            }
        }
        if self.rng.percent(60) {
            self.steps.push(Step(0, Action::Judge));
        }
    }

    fn push(&mut self, action: Action) {
        let pause = *self.rng.pick(&[0, 0, 1, 2, 5, 12, 25]);
        self.steps.push(Step(pause, action));
    }

    fn fault(&mut self) {
        let rng = &mut self.rng;
        let (machine, region) = (rng.index(self.machines.len()), rng.index(self.regions));
        let zone_outage = zone_outage(machine, self.machines[machine]);
        let outage = rng
            .pick(&[
                Action::Kill(machine),
                Action::PowerOff(machine),
                Action::Stop(machine),
            ])
            .clone();
        let (action, remedy) = match *rng.pick(&self.kinds) {
            Kind::Crash => (outage, Some(Action::Start(machine))),
            Kind::Restart => {
                self.push(outage);
                (Action::Start(machine), None)
            }
            // Losing the only region stops every machine, which leaves little to judge.
            Kind::Region if self.regions == 1 && rng.percent(70) => zone_outage,
            Kind::Wipe => (Action::Wipe(machine), None),
            Kind::BlobDisk => (Action::LoseBlobDisk(machine), None),
            Kind::Maintenance => return self.maintenance(machine),
            Kind::Corrupt => (Action::Corrupt(machine), Some(Action::Scrub(machine))),
            Kind::Zone => zone_outage,
            Kind::FullDisk => (Action::FillDisk(machine), Some(Action::FreeDisk(machine))),
            Kind::HungDisk => (Action::HangDisk(machine), Some(Action::ResumeDisk(machine))),
            Kind::Skew => {
                let seconds = *rng.pick(&[-86_400 * 400, -3600, -20, 20, 3600, 86_400 * 400]);
                (
                    Action::Skew(machine, seconds),
                    Some(Action::Skew(machine, 0)),
                )
            }
            Kind::Region => (
                Action::LoseRegion(region),
                Some(Action::ReturnRegion(region)),
            ),
            Kind::Link(fault) => {
                let (one, other) = self.sides(machine, region);
                (Action::Link(one, other, fault), Some(Action::MendLinks))
            }
            Kind::Join => {
                let later = (0..self.machines.len())
                    .cycle()
                    .skip(machine)
                    .take(self.machines.len());
                let mut later = later.filter(|index| self.machines[*index].joins_later);
                (later.next().map_or(Action::Burst(3), Action::Join), None)
            }
            Kind::Drain => (Action::Drain(machine), Some(Action::Remove(machine))),
            Kind::Relabel => (Action::Relabel(machine, region), None),
            Kind::Rules => (Action::SetRules(self.rules()), None),
            Kind::Burst => (Action::Burst(BURST), None),
        };
        self.push(action);
        self.remedies.extend(remedy);
    }

    /// Maintains a few machines in turn without a pause, sometimes just after the cluster has grown.
    fn maintenance(&mut self, first: usize) {
        let count = self.machines.len();
        if self.rng.percent(50) {
            let later = (0..count).filter(|index| self.machines[*index].joins_later);
            self.steps
                .extend(later.map(|index| Step(0, Action::Join(index))));
        }
        let replacement = *self.rng.pick(&[
            Replacement::Nothing,
            Replacement::BlobDisk,
            Replacement::AllDisks,
        ]);
        let machines = (0..count).cycle().skip(first).take(count.min(3));
        self.steps
            .extend(machines.map(|index| Step(0, Action::Maintain(index, replacement))));
    }

    fn sides(&mut self, machine: usize, region: usize) -> (Side, Side) {
        let rng = &mut self.rng;
        let is_isolated = rng.percent(40);
        let other = (machine + 1 + rng.index(self.machines.len() - 1)) % self.machines.len();
        let zone_of = |machine: usize| match self.machines[machine] {
            Spec {
                region,
                zone: Some(zone),
                ..
            } => Side::Zone(region, zone),
            _ => Side::Machine(machine),
        };
        let (one, other) = if self.regions > 1 && rng.percent(70) {
            let other = (region + 1 + rng.index(self.regions - 1)) % self.regions;
            (Side::Region(region), Side::Region(other))
        } else if rng.percent(50) {
            (zone_of(machine), zone_of(other))
        } else {
            (Side::Machine(machine), Side::Machine(other))
        };
        (one, if is_isolated { Side::Rest } else { other })
    }

    /// Rules that the machines at the start can satisfy.
    fn rules(&mut self) -> Vec<Rule> {
        let holders = |region: usize| {
            let holds = |spec: &&Spec| {
                spec.region == region && spec.role == Role::Holder && !spec.joins_later
            };
            self.machines.iter().filter(holds).count()
        };
        let mut rules = Vec::new();
        let mut add = |team: &str, regions: Vec<usize>, per_region| {
            rules.push(Rule {
                team: team.to_owned(),
                regions,
                per_region,
            });
        };
        if self.regions > 1 && holders(0) >= 2 && self.rng.percent(50) {
            add("home", vec![0], false);
        }
        if self.regions > 2 && holders(0) > 0 && holders(1) > 0 && self.rng.percent(60) {
            add("shop", vec![0, 1], self.rng.percent(25));
        }
        rules
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plans_are_valid_survive_their_text_and_cover_every_size_and_action() {
        let (mut sizes, mut actions) = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..500 {
            let plan = plan(seed);
            plan.check().unwrap();
            assert_eq!(
                serde_json::from_str::<Plan>(&plan.to_text().unwrap()).unwrap(),
                plan
            );
            sizes.insert(plan.machines.len());
            actions.extend(plan.steps.iter().map(|Step(_, action)| {
                format!("{action:?}").split('(').next().unwrap().to_owned()
            }));
        }
        assert_eq!(sizes, (1..=MACHINES_MAX).collect());
        assert_eq!(actions.len(), 28, "{actions:?}");
    }
}
