//! Carries out faults and operators' commands. A step that does not fit the present state is skipped, and counted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::query;
use tokio::time::Instant;

use crate::cluster::{Cluster, until};
use crate::facts::Facts;
use crate::plan::{Action, LinkFault, Replacement, Rule, Side};
use crate::report::FaultKind;
use crate::stock::Stock;
use crate::{load, lock};

const COMMAND_TIME: Duration = Duration::from_secs(10);

/// What the steps so far have left behind.
pub(crate) struct History {
    pub(crate) last_fault: Instant,
    /// The time by which the nodes must have noticed every damaged link.
    pub(crate) links_are_known: Instant,
    /// The cluster was fully redundant after its last loss, and has had spare copies ever since.
    pub(crate) may_lose_disk: bool,
    /// Every set of rules that was sent, since a command that failed may still have been applied.
    pub(crate) rules: Vec<Vec<Rule>>,
    /// The node IDs that the operator has drained, by machine.
    pub(crate) drained: BTreeMap<usize, u64>,
    /// The same for `member remove`.
    pub(crate) removed: BTreeMap<usize, u64>,
    joined: BTreeSet<usize>,
}

impl History {
    pub(crate) fn new() -> History {
        History {
            last_fault: Instant::now(),
            links_are_known: Instant::now(),
            may_lose_disk: false,
            rules: Vec::new(),
            drained: BTreeMap::new(),
            removed: BTreeMap::new(),
            joined: BTreeSet::new(),
        }
    }
}

impl Cluster {
    /// Carries out a fault or a command. [`Action::Judge`] and [`Action::Heal`] belong to generated runs.
    ///
    /// # Errors
    /// The simulator itself failed.
    pub async fn act(&self, action: &Action) -> anyhow::Result<()> {
        self.take_stock().await?;
        let is_fault = !matches!(action, Action::Burst(_) | Action::Scrub(_));
        // A graceful stop or a command takes time, and disturbs the cluster from its start.
        let note_fault = || {
            if is_fault {
                lock(&self.history).last_fault = Instant::now();
            }
        };
        note_fault();
        if !self.carry_out(action).await? {
            tracing::warn!(?action, "the step does not fit, and is skipped");
            self.site.findings.skip_step();
        }
        note_fault();
        Ok(())
    }

    /// False if the action does not fit the present state.
    async fn carry_out(&self, action: &Action) -> anyhow::Result<bool> {
        let machines = &self.machines;
        match *action {
            Action::Kill(machine) => {
                let was_running = machines[machine].is_running();
                machines[machine].crash(true).map(|()| was_running)
            }
            Action::PowerOff(machine) => self.power(Side::Machine(machine), false),
            Action::Stop(machine) => {
                let was_running = machines[machine].is_running();
                machines[machine].stop().await;
                Ok(was_running)
            }
            Action::Start(machine) => self.power(Side::Machine(machine), true),
            Action::Wipe(machine) => self.lose(machine, Replacement::AllDisks).await,
            Action::LoseBlobDisk(machine) => self.lose(machine, Replacement::BlobDisk).await,
            Action::Maintain(machine, replacement) => self.maintain(machine, replacement).await,
            Action::Corrupt(machine) => Ok(self.corrupt(machine)),
            Action::Scrub(machine) => Ok(self.operator(machine).start_scrub().await.is_ok()),
            Action::FillDisk(machine) | Action::FreeDisk(machine) => {
                let (was_full, is_full) = (
                    machines[machine].parts().is_full,
                    matches!(action, Action::FillDisk(_)),
                );
                machines[machine].set_full(is_full);
                Ok(was_full != is_full)
            }
            Action::HangDisk(machine) => Ok(machines[machine].set_hung(true)),
            Action::ResumeDisk(machine) => Ok(machines[machine].set_hung(false)),
            Action::Skew(machine, seconds) => {
                machines[machine].set_skew(seconds);
                Ok(true)
            }
            Action::LoseRegion(region) => self.power(Side::Region(region), false),
            Action::ReturnRegion(region) => self.power(Side::Region(region), true),
            Action::LoseZone(region, zone) => self.power(Side::Zone(region, zone), false),
            Action::ReturnZone(region, zone) => self.power(Side::Zone(region, zone), true),
            Action::Link(one, other, fault) => Ok(self.damage(one, other, fault)),
            Action::MendLinks => {
                let had_faults = !self.site.net.faults().is_empty();
                self.site.net.mend();
                Ok(had_faults)
            }
            Action::Join(machine) => {
                let is_new =
                    !machines[machine].parts().exists && lock(&self.history).joined.insert(machine);
                if is_new {
                    self.join(machine)?;
                }
                Ok(is_new)
            }
            Action::Drain(machine) => Ok(self.drain(machine).await),
            Action::Remove(machine) => self.remove(machine).await,
            Action::Relabel(machine, region) => self.relabel(machine, region).await,
            Action::SetRules(ref rules) => {
                let fits = self.has_holders_for(rules, None);
                if fits {
                    self.note_command("changes of rules", self.set_rules(rules).await);
                }
                Ok(fits)
            }
            Action::Burst(images) => {
                load::burst(self, images).await;
                Ok(true)
            }
            Action::Judge | Action::Heal => anyhow::bail!("{action:?} needs a generated run"),
        }
    }

    /// Whether any process has started or ended.
    fn power(&self, side: Side, is_on: bool) -> anyhow::Result<bool> {
        let before = self.running();
        for machine in self.of(side).into_iter().map(|index| &self.machines[index]) {
            if is_on {
                machine.start()?
            } else {
                machine.crash(false)?
            }
        }
        Ok(self.running() != before)
    }

    /// Notes whether a disk may be lost, and switches off the machines whose removal has gone through.
    pub(crate) async fn take_stock(&self) -> anyhow::Result<()> {
        let Some(facts) = Facts::gather(self) else {
            return Ok(());
        };
        // A test that drives a `Cluster` by hand has no task that samples the promises.
        self.record_promises(&facts);
        self.review_redundancy(&facts).await?;
        let removed = lock(&self.history).removed.clone();
        for (machine, id) in removed {
            let exists = self.machines[machine].parts().exists;
            if exists
                && facts
                    .state
                    .look(|view| query::is_removed(view, NodeId(id)))?
            {
                self.replace(machine, Replacement::AllDisks).await?;
                self.machines[machine].parts().exists = false;
                self.count("removals");
            }
        }
        Ok(())
    }

    fn of(&self, side: Side) -> Vec<usize> {
        let is_on_side = |machine: &usize| match side {
            Side::Machine(index) => *machine == index,
            Side::Region(region) => self.region(*machine) == region,
            Side::Zone(..) => self.zone(*machine) == side,
            Side::Rest => true,
        };
        (0..self.machines.len()).filter(is_on_side).collect()
    }

    /// Whether there was any link between the sides.
    fn damage(&self, one: Side, other: Side, fault: LinkFault) -> bool {
        let seconds = if fault == LinkFault::SmallOnly {
            60
        } else {
            10
        };
        {
            let known = &mut lock(&self.history).links_are_known;
            *known = (*known).max(Instant::now() + Duration::from_secs(seconds));
        }
        let (mut first, mut second) = (self.of(one), self.of(other));
        if one == Side::Rest {
            first.retain(|machine| !second.contains(machine));
        } else {
            second.retain(|machine| !first.contains(machine));
        }
        for to in &second {
            first
                .iter()
                .for_each(|from| self.site.net.damage(*from, *to, fault));
        }
        !first.is_empty() && !second.is_empty()
    }

    /// Whether every rule keeps two holders, and one in each region that it waits for, if `leaving` goes.
    fn has_holders_for(&self, rules: &[Rule], leaving: Option<usize>) -> bool {
        let staying = self.staying_holders(leaving);
        let holders_in = |region: &usize| {
            staying
                .iter()
                .filter(|machine| self.region(**machine) == *region)
                .count()
        };
        rules.iter().all(|rule| {
            rule.regions.iter().map(holders_in).sum::<usize>() >= 2
                && rule.regions.iter().all(|region| holders_in(region) > 0)
        })
    }

    fn staying_holders(&self, leaving: Option<usize>) -> Vec<usize> {
        let history = lock(&self.history);
        let stays = |machine: &usize| {
            self.machines[*machine].parts().exists
                && Some(*machine) != leaving
                && !history.drained.contains_key(machine)
        };
        (0..self.machines.len())
            .filter(|machine| self.is_holder(*machine))
            .filter(stays)
            .collect()
    }

    /// A careful operator checks this before a node leaves its region.
    fn can_spare(&self, machine: usize) -> bool {
        let rules = lock(&self.history).rules.concat();
        self.machines[machine].parts().exists && self.has_holders_for(&rules, Some(machine))
    }

    /// Repeats a command through any running node.
    pub(crate) async fn command<F>(
        &self,
        call: impl Fn(crate::operator::Operator) -> F,
    ) -> anyhow::Result<()>
    where
        F: Future<Output = Result<(), tonic::Status>>,
    {
        let attempt = || async {
            let running = self.running();
            let machine = running
                .get(self.fork_rng().index(running.len()))
                .copied()
                .unwrap_or(0);
            call(self.operator(machine)).await
        };
        until(COMMAND_TIME, attempt).await
    }

    fn note_command(&self, counted_as: &str, outcome: anyhow::Result<()>) {
        match outcome {
            Ok(()) => self.count(counted_as),
            Err(error) => {
                tracing::warn!(%error, "the command failed");
                self.site.findings.fail_command();
            }
        }
    }

    pub(crate) async fn set_rules(&self, rules: &[Rule]) -> anyhow::Result<()> {
        lock(&self.history).rules.push(rules.to_vec());
        self.command(|operator| async move { operator.set_rules(rules).await })
            .await
    }

    async fn drain(&self, machine: usize) -> bool {
        let can_drain = self.can_spare(machine) && self.staying_holders(Some(machine)).len() >= 3;
        let Some(id) = self.node_id(machine).filter(|_| can_drain) else {
            return false;
        };
        // Autopilot needs a spare for the vote of a wiped node.
        if Facts::gather(self).is_some_and(|facts| facts.has_wiped_voter()) {
            return false;
        }
        lock(&self.history).drained.insert(machine, id);
        let drained = self.command(|operator| async move { operator.drain(id, true).await });
        self.note_command("drains", drained.await);
        true
    }

    async fn remove(&self, machine: usize) -> anyhow::Result<bool> {
        let drained = lock(&self.history).drained.get(&machine).copied();
        let Some(id) = drained.filter(|id| self.node_id(machine) == Some(*id)) else {
            return Ok(false);
        };
        lock(&self.history).removed.insert(machine, id);
        // The node refuses while it is still needed.
        let removed = self
            .command(|operator| async move { operator.remove(id).await })
            .await;
        self.note_command("accepted removals", removed);
        self.take_stock().await.map(|()| true)
    }

    async fn relabel(&self, index: usize, region: usize) -> anyhow::Result<bool> {
        let machine = &self.machines[index];
        let can_move = self.can_spare(index) && machine.is_running();
        if can_move {
            machine.stop().await;
            {
                let mut parts = machine.parts();
                let former = std::mem::replace(&mut parts.region, region);
                parts.former_regions.insert(former);
            }
            self.count("relabellings");
            machine.start()?;
        }
        Ok(can_move)
    }

    /// The kinds of fault that are in force.
    pub(crate) async fn circumstances(&self) -> BTreeSet<FaultKind> {
        let mut kinds = BTreeSet::new();
        let exists = |machine: usize| self.machines[machine].parts().exists;
        let running = self.running();
        let is_bridged = |one, other| {
            running
                .iter()
                .any(|third| self.are_linked(one, *third) && self.are_linked(*third, other))
        };
        for ((from, to), fault) in self.site.net.faults() {
            if exists(from) && exists(to) {
                kinds.insert(match fault {
                    LinkFault::Cut if is_bridged(from, to) => FaultKind::PartialCut,
                    LinkFault::Cut => FaultKind::Cut,
                    LinkFault::OneWay => FaultKind::OneWay,
                    LinkFault::Slow => FaultKind::Slow,
                    LinkFault::SmallOnly => FaultKind::SmallOnly,
                });
            }
        }
        for machine in self.machines.iter().filter(|machine| exists(machine.index)) {
            kinds.extend((!machine.is_running()).then_some(FaultKind::NodeOff));
            let parts = machine.parts();
            kinds.extend(parts.is_full.then_some(FaultKind::FullDisk));
            kinds.extend(parts.is_hung.then_some(FaultKind::HungDisk));
            kinds.extend((parts.skew_seconds != 0).then_some(FaultKind::Skew));
        }
        if let (Some(facts), Ok(stock)) = (Facts::gather(self), Stock::take(self).await) {
            let lacks_copies = !stock.shortages(self, &facts).is_empty();
            kinds.extend(lacks_copies.then_some(FaultKind::MissingCopies));
            kinds.extend(stock.has_corrupt_copy().then_some(FaultKind::Corrupt));
            for member in &facts.members {
                kinds.extend(member.is_down.then_some(FaultKind::MarkedDown));
                kinds.extend(member.is_draining.then_some(FaultKind::Draining));
                kinds.extend(member.machine.is_none().then_some(FaultKind::Wiped));
            }
        }
        kinds
    }
}
