//! What a run found and did.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::lock;

/// One demand of an oracle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Rule {
    /// An acknowledged image has a blob that is on no disk.
    #[serde(rename = "safety/lost-blob")]
    LostBlob,
    /// A blob or an image was acknowledged with fewer copies on the disks than the manual promises.
    #[serde(rename = "safety/too-few-copies")]
    TooFewCopies,
    /// The cluster has recorded a copy that is not on the holder's disk.
    #[serde(rename = "safety/absent-copy")]
    AbsentCopy,
    /// A node gave other bytes, denied an acknowledged image, or served a deleted one.
    #[serde(rename = "safety/wrong-answer")]
    WrongAnswer,
    /// An image that was just acknowledged has no tag, or cannot be pulled from the node that acknowledged it.
    #[serde(rename = "safety/false-acknowledgement")]
    FalseAcknowledgement,
    /// Two states differ at one log index, or one breaks an invariant.
    #[serde(rename = "safety/state")]
    State,
    /// A tag's history is not linearizable.
    #[serde(rename = "safety/tag-history")]
    TagHistory,
    /// A layer is on a disk outside its rule's regions.
    #[serde(rename = "safety/residency")]
    Residency,
    /// A node panicked, spun without waiting, stopped by itself, or fenced itself.
    #[serde(rename = "safety/node-failed")]
    NodeFailed,
    /// A new image cannot be pushed.
    #[serde(rename = "availability/push")]
    Push,
    /// The same, but only under a placement rule.
    #[serde(rename = "availability/push-under-rule")]
    PushUnderRule,
    /// A new image can be pushed, but not one on an old base.
    #[serde(rename = "availability/old-base")]
    OldBase,
    /// Pushes have failed for too long since the moment from which they had to work.
    #[serde(rename = "availability/stall")]
    Stall,
    /// A ready node does not serve an image whose copies it can reach.
    #[serde(rename = "truth/ready")]
    Ready,
    /// `health` passes despite a fault that it must report, or a request fails that none of its warnings describes.
    #[serde(rename = "truth/health")]
    Health,
    /// `health --wait` passed, although the cluster needed a node's vote or its copy of a blob.
    #[serde(rename = "truth/may-stop")]
    MayStop,
    /// `health` said that any region can be lost, and one could not.
    #[serde(rename = "truth/region")]
    Region,
    /// `health` said that any zone can be lost, and one could not.
    #[serde(rename = "truth/zone")]
    Zone,
    /// The cluster does not form, or does not become healthy after the faults.
    #[serde(rename = "convergence/healing")]
    Healing,
    /// A region or a zone keeps a majority of the votes.
    #[serde(rename = "convergence/votes")]
    Votes,
    /// A blob that no image needs stays on a disk.
    #[serde(rename = "convergence/garbage")]
    Garbage,
    /// The simulator itself failed.
    #[serde(rename = "simulator")]
    Simulator,
}

fn name(of: &impl Serialize) -> Result<String, fmt::Error> {
    let name = serde_json::to_value(of).map_err(|_| fmt::Error)?;
    name.as_str().map(str::to_owned).ok_or(fmt::Error)
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name(self)?)
    }
}

/// What can be in force when a rule breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "simulation.md describes them")]
pub enum FaultKind {
    Corrupt,
    Cut,
    Draining,
    FullDisk,
    HungDisk,
    MarkedDown,
    MissingCopies,
    NodeOff,
    OneWay,
    PartialCut,
    Skew,
    Slow,
    SmallOnly,
    Wiped,
}

/// A broken rule, with the kinds of fault that were in force.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Symptom {
    /// The rule.
    pub rule: Rule,
    /// The faults.
    pub during: BTreeSet<FaultKind>,
}

impl Symptom {
    /// Whether `other` may be this one, with further faults beside it.
    pub fn covers(&self, other: &Symptom) -> bool {
        self.rule == other.rule && self.during.is_subset(&other.during)
    }
}

impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.rule)?;
        if !self.during.is_empty() {
            let names: Result<Vec<_>, _> = self.during.iter().map(name).collect();
            write!(f, " during {}", names?.join(", "))?;
        }
        Ok(())
    }
}

/// Decides which findings end a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Stop {
    /// Every finding ends the run, unless one of these symptoms covers it.
    Unless(Vec<Symptom>),
    /// Only a finding that this symptom covers ends the run.
    At(Symptom),
}

impl Stop {
    pub(crate) fn is_ended_by(&self, found: &Symptom) -> bool {
        match self {
            Stop::Unless(tolerated) => !tolerated.iter().any(|known| known.covers(found)),
            Stop::At(wanted) => wanted.covers(found),
        }
    }
}

/// One violation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Its kind.
    pub symptom: Symptom,
    /// So many steps had begun.
    pub steps: usize,
    /// Simulated time since the start.
    pub seconds: u64,
    /// What was seen.
    pub detail: String,
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The finding that ended the run.
    pub failure: Option<Finding>,
    /// Findings that the run was told to pass over.
    pub tolerated: Vec<Finding>,
    /// Steps that were begun.
    pub steps: usize,
    /// Simulated time.
    pub seconds: u64,
    /// How often each thing was done or checked, so that an idle oracle shows.
    pub counts: BTreeMap<String, u64>,
    /// How often the oracles had nothing to judge, by the reason.
    pub not_judged: BTreeMap<String, u64>,
    /// The longest time for which pushes failed although they had to work.
    pub longest_stall: Duration,
    /// Steps that did not fit the state.
    pub skipped_steps: u64,
    /// Commands that the cluster refused, or did not answer in time.
    pub failed_commands: u64,
}

/// Collects from all tasks of a run. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Findings(Arc<Mutex<Collected>>);

#[derive(Default)]
struct Collected {
    broken: Vec<(Rule, String)>,
    totals: Report,
}

impl Findings {
    pub(crate) fn add(&self, rule: Rule, detail: String) {
        tracing::error!(%rule, detail, "finding");
        lock(&self.0).broken.push((rule, detail));
    }

    pub(crate) fn take(&self) -> Vec<(Rule, String)> {
        std::mem::take(&mut lock(&self.0).broken)
    }

    pub(crate) fn count(&self, what: &str) {
        *lock(&self.0)
            .totals
            .counts
            .entry(what.to_owned())
            .or_default() += 1;
    }

    pub(crate) fn not_judged(&self, reason: &str) {
        *lock(&self.0)
            .totals
            .not_judged
            .entry(reason.to_owned())
            .or_default() += 1;
    }

    pub(crate) fn note_stall(&self, stall: Duration) {
        let totals = &mut lock(&self.0).totals;
        totals.longest_stall = totals.longest_stall.max(stall);
    }

    pub(crate) fn skip_step(&self) {
        lock(&self.0).totals.skipped_steps += 1;
    }

    pub(crate) fn fail_command(&self) {
        lock(&self.0).totals.failed_commands += 1;
    }

    /// A report that has only the counts.
    pub(crate) fn totals(&self) -> Report {
        lock(&self.0).totals.clone()
    }
}
