//! Everything that decides a run. Any step is valid in any state, so that a plan can be shrunk by leaving steps out.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

/// Regions are indices into this.
pub const REGIONS: [&str; 4] = ["eu", "us", "asia", "africa"];

/// The names of the zones within each region. A zone is an index into this list.
pub const ZONES: [&str; 4] = ["a", "b", "c", "d"];

/// The clients push to the repositories of these teams. Layers are shared within a team only, so that each layer has one rule.
pub const TEAMS: [&str; 3] = ["team", "home", "shop"];

/// A cluster, and what happens to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plan {
    /// Decides the load, the latencies, and every random number in the nodes.
    pub seed: u64,
    /// The first one founds the cluster.
    pub machines: Vec<Spec>,
    /// The placement rules at the start.
    pub rules: Vec<Rule>,
    /// The survival goal that the operator sets at the start.
    pub goal: Goal,
    /// Limits repair to 16 KiB/s, so that a few images stand for the backlog of a large registry.
    pub slow_repair: bool,
    /// Makes some syncs of the Raft logs slow, so that a power loss often finds entries that are not durable yet.
    pub slow_syncs: bool,
    /// The name of a [deliberate bug](crate::mutants) that every node has.
    pub mutant: Option<String>,
    /// A fault outside the failure model, which an oracle must notice.
    pub planted: Option<Planted>,
    /// In order.
    pub steps: Vec<Step>,
}

/// The failure domain whose loss the cluster must survive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Goal {
    /// The goal of a new cluster.
    #[default]
    Region,
    /// The goal after `placement goal zone`.
    Zone,
}

/// A machine. Steps name it by its index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Spec {
    /// An index into [`REGIONS`].
    pub region: usize,
    /// An index into [`ZONES`], or `None` if the node has no zone label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<usize>,
    /// Its storage role.
    pub role: Role,
    /// It does not exist before its [`Action::Join`].
    pub joins_later: bool,
}

/// What a node does with blobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Stores copies.
    #[default]
    Holder,
    /// Only votes.
    Witness,
    /// Only caches.
    Edge,
}

/// A placement rule for the repositories of one team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The first part of the repositories' names: one of [`TEAMS`].
    pub team: String,
    /// Where copies may be.
    pub regions: Vec<usize>,
    /// A push waits for a copy in each of them.
    pub per_region: bool,
}

/// Seconds to wait, and what to do then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step(pub u64, pub Action);

/// A group of machines, such as one end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// One machine.
    Machine(usize),
    /// The machines of a region.
    Region(usize),
    /// The machines of a zone, given as its region and its index.
    Zone(usize, usize),
    /// Every machine that is not on the other side.
    Rest,
}

/// What is wrong with a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkFault {
    /// Nothing passes.
    Cut,
    /// Nothing passes on connections that the first side opens, as behind a firewall.
    OneWay,
    /// 2 Mbit/s for each connection, and 150 ms each way.
    Slow,
    /// Only what fits into one small packet passes, as in a tunnel with a wrong MTU.
    SmallOnly,
}

/// The disks that are replaced with empty ones while a machine is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Replacement {
    /// The machine keeps its data.
    Nothing,
    /// The machine loses its blobs, and keeps its node ID and its metadata.
    BlobDisk,
    /// The machine loses all its data, and rejoins under a new node ID.
    AllDisks,
}

/// A fault, its end, an operator's command, or a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// SIGKILL: the state loses what was not flushed.
    Kill(usize),
    /// The log also loses what was not synced, and the machine falls silent.
    PowerOff(usize),
    /// SIGTERM.
    Stop(usize),
    /// Starts a machine that is off.
    Start(usize),
    /// Restarts it with an empty disk, if the failure model allows a loss now.
    Wipe(usize),
    /// Restarts it with an empty blob disk, if the failure model allows a loss now.
    LoseBlobDisk(usize),
    /// Runs `health --wait`. If that passes, it stops the machine, replaces this part of it, and starts it.
    Maintain(usize, Replacement),
    /// Flips a bit in some of its blobs, if the failure model allows a loss now.
    Corrupt(usize),
    /// Runs `scrub start` on it.
    Scrub(usize),
    /// Its blob disk has no room left.
    FillDisk(usize),
    /// It has room again.
    FreeDisk(usize),
    /// Reads and writes of its blobs hang.
    HangDisk(usize),
    /// Reads and writes of its blobs resume.
    ResumeDisk(usize),
    /// Sets its wall clock so many seconds ahead of the true time.
    Skew(usize, i64),
    /// Powers off every machine of a region.
    LoseRegion(usize),
    /// Starts them.
    ReturnRegion(usize),
    /// Powers off every machine of a zone, given as its region and its index.
    LoseZone(usize, usize),
    /// Starts the machines of a zone.
    ReturnZone(usize, usize),
    /// Damages the links between two sides.
    Link(Side, Side, LinkFault),
    /// Mends every link.
    MendLinks,
    /// Adds a machine that [joins later](Spec::joins_later).
    Join(usize),
    /// `member drain`, if enough holders remain.
    Drain(usize),
    /// `member remove` for a drained node, whose machine then goes.
    Remove(usize),
    /// Restarts a machine in another region, if enough holders remain in the old one.
    Relabel(usize, usize),
    /// `placement set`.
    SetRules(Vec<Rule>),
    /// Pushes so many images with large layers at once.
    Burst(usize),
    /// Checks truth and availability, once the last fault is a minute old.
    Judge,
    /// Ends every fault, and checks convergence.
    Heal,
}

/// Faults that prove that the oracles can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Planted {
    /// Disks lose their blobs with their power.
    LyingDisks,
    /// The second machine's state drops every tenth change.
    ForgetfulState,
    /// Every node claims to be in the first region.
    WrongLabels,
    /// The oracles are not told of damaged links.
    HiddenLinkFaults,
    /// The same, and `/readyz` always passes.
    AlwaysReady,
    /// Every upload fails before it reaches a node.
    LostUploads,
    /// Garbage collection is off.
    NoCollection,
}

impl Plan {
    /// JSON with one machine or step on each line.
    ///
    /// # Errors
    /// None that a plan can cause.
    pub fn to_text(&self) -> anyhow::Result<String> {
        let mut text = format!("{{\n  \"seed\": {},\n", self.seed);
        writeln!(text, "  \"machines\": {},", lines(&self.machines)?)?;
        writeln!(text, "  \"rules\": {},", lines(&self.rules)?)?;
        writeln!(text, "  \"goal\": {},", serde_json::to_string(&self.goal)?)?;
        writeln!(text, "  \"slow_repair\": {},", self.slow_repair)?;
        writeln!(text, "  \"slow_syncs\": {},", self.slow_syncs)?;
        if let Some(mutant) = &self.mutant {
            writeln!(text, "  \"mutant\": {},", serde_json::to_string(mutant)?)?;
        }
        if let Some(planted) = &self.planted {
            writeln!(text, "  \"planted\": {},", serde_json::to_string(planted)?)?;
        }
        write!(text, "  \"steps\": {}\n}}", lines(&self.steps)?)?;
        Ok(text)
    }

    /// Refuses what names nothing, or exceeds a limit.
    ///
    /// # Errors
    /// Names the first.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            (1..=MACHINES_MAX).contains(&self.machines.len()),
            "a plan has 1 to {MACHINES_MAX} machines"
        );
        let founder = self.machines[0];
        anyhow::ensure!(
            founder.role == Role::Holder && !founder.joins_later,
            "machine 0 founds the cluster, as a holder"
        );
        if let Some(name) = &self.mutant {
            crate::mutants::named(name)?;
        }
        let zone_of = |spec: &Spec| Side::Zone(spec.region, spec.zone.unwrap_or(0));
        let mut sides = Vec::from_iter(self.machines.iter().map(zone_of));
        sides.extend(regions_of(&self.rules));
        check_rules(&self.rules)?;
        for region in self.rules.iter().flat_map(|rule| &rule.regions) {
            let is_holder_there = |spec: &Spec| {
                spec.region == *region && spec.role == Role::Holder && !spec.joins_later
            };
            anyhow::ensure!(
                self.machines.iter().any(is_holder_there),
                "a rule names region {region}, which starts without a holder"
            );
        }
        for Step(pause, action) in &self.steps {
            anyhow::ensure!(
                *pause <= PAUSE_MAX_SECONDS,
                "a step waits at most {PAUSE_MAX_SECONDS} s"
            );
            match action {
                Action::SetRules(rules) => check_rules(rules)?,
                Action::Burst(images) => anyhow::ensure!(
                    *images <= BURST_MAX,
                    "a burst has at most {BURST_MAX} images"
                ),
                _ => {}
            }
            sides.extend(action.sides());
        }
        sides.into_iter().try_for_each(|side| self.check_side(side))
    }

    fn check_side(&self, side: Side) -> anyhow::Result<()> {
        match side {
            Side::Machine(index) => {
                anyhow::ensure!(index < self.machines.len(), "there is no machine {index}")
            }
            Side::Region(index) => {
                anyhow::ensure!(index < REGIONS.len(), "there is no region {index}")
            }
            Side::Zone(region, index) => {
                self.check_side(Side::Region(region))?;
                anyhow::ensure!(index < ZONES.len(), "there is no zone {index}")
            }
            Side::Rest => {}
        }
        Ok(())
    }
}

/// The availability oracle looks at every subset of them.
const MACHINES_MAX: usize = 12;
const PAUSE_MAX_SECONDS: u64 = 7 * 86_400;
/// Their layers are all in memory.
const BURST_MAX: usize = 200;

fn check_rules(rules: &[Rule]) -> anyhow::Result<()> {
    for (position, Rule { team, regions, .. }) in rules.iter().enumerate() {
        anyhow::ensure!(
            TEAMS.contains(&team.as_str()),
            "no client pushes for {team:?}; the teams are {}",
            TEAMS.join(", ")
        );
        anyhow::ensure!(!regions.is_empty(), "the rule of {team} names no region");
        anyhow::ensure!(
            rules[..position].iter().all(|other| other.team != *team),
            "{team} has two rules"
        );
    }
    Ok(())
}

fn regions_of(rules: &[Rule]) -> Vec<Side> {
    rules
        .iter()
        .flat_map(|rule| &rule.regions)
        .copied()
        .map(Side::Region)
        .collect()
}

impl Action {
    /// The machines and regions that it names.
    fn sides(&self) -> Vec<Side> {
        match *self {
            Action::Kill(machine)
            | Action::PowerOff(machine)
            | Action::Stop(machine)
            | Action::Start(machine)
            | Action::Wipe(machine)
            | Action::LoseBlobDisk(machine)
            | Action::Maintain(machine, _)
            | Action::Corrupt(machine)
            | Action::Scrub(machine)
            | Action::FillDisk(machine)
            | Action::FreeDisk(machine)
            | Action::HangDisk(machine)
            | Action::ResumeDisk(machine)
            | Action::Skew(machine, _)
            | Action::Join(machine)
            | Action::Drain(machine)
            | Action::Remove(machine) => vec![Side::Machine(machine)],
            Action::LoseRegion(region) | Action::ReturnRegion(region) => vec![Side::Region(region)],
            Action::LoseZone(region, zone) | Action::ReturnZone(region, zone) => {
                vec![Side::Zone(region, zone)]
            }
            Action::Link(one, other, _) => vec![one, other],
            Action::Relabel(machine, region) => vec![Side::Machine(machine), Side::Region(region)],
            Action::SetRules(ref rules) => regions_of(rules),
            Action::MendLinks | Action::Burst(_) | Action::Judge | Action::Heal => Vec::new(),
        }
    }
}

fn lines<T: Serialize>(items: &[T]) -> serde_json::Result<String> {
    if items.is_empty() {
        return Ok("[]".to_owned());
    }
    let lines: Vec<String> = items
        .iter()
        .map(serde_json::to_string)
        .collect::<Result<_, _>>()?;
    Ok(format!("[\n    {}\n  ]", lines.join(",\n    ")))
}
