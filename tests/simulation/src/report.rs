//! What a run found and did.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use crate::lock;

/// One demand of an oracle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Rule {
    /// An acknowledged image has a blob that is on no disk.
    #[serde(rename = "safety/lost-blob")]
    LostBlob,
    /// A node gave other bytes, denied an acknowledged image, or served a deleted one.
    #[serde(rename = "safety/wrong-answer")]
    WrongAnswer,
    /// An image cannot be pulled from the node that has just acknowledged it.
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
    /// A ready node does not serve an image whose copies it can reach.
    #[serde(rename = "truth/ready")]
    Ready,
    /// `health` has no finding, and a push or a pull fails.
    #[serde(rename = "truth/health")]
    Health,
    /// `health` said that any region can be lost, and one could not.
    #[serde(rename = "truth/region")]
    Region,
    /// The cluster does not form, or does not become healthy after the faults.
    #[serde(rename = "convergence/healing")]
    Healing,
    /// A blob that no image needs stays on a disk.
    #[serde(rename = "convergence/garbage")]
    Garbage,
    /// The simulator itself failed.
    #[serde(rename = "simulator")]
    Simulator,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = serde_json::to_value(self).map_err(|_| fmt::Error)?;
        f.write_str(name.as_str().ok_or(fmt::Error)?)
    }
}

/// What can be in force when a rule breaks.
pub const FAULT_KINDS: [&str; 12] = [
    "cut",
    "draining",
    "full-disk",
    "marked-down",
    "missing-copies",
    "node-off",
    "one-way",
    "partial-cut",
    "skew",
    "slow",
    "small-only",
    "wiped",
];

/// A broken rule, with the kinds of fault that were in force.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Symptom {
    /// The rule.
    pub rule: Rule,
    /// Of [`FAULT_KINDS`].
    pub during: BTreeSet<String>,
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
            write!(
                f,
                " during {}",
                Vec::from_iter(self.during.iter().map(String::as_str)).join(", ")
            )?;
        }
        Ok(())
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
}

/// Collects from all tasks of a run. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Findings(Arc<Mutex<Collected>>);

#[derive(Default)]
struct Collected {
    broken: Vec<(Rule, String)>,
    counts: BTreeMap<String, u64>,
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
        *lock(&self.0).counts.entry(what.to_owned()).or_default() += 1;
    }

    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        lock(&self.0).counts.clone()
    }
}
