//! Runs many plans, and reports each kind of failure once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use simulation::plan::Plan;
use simulation::report::{Finding, Stop, Symptom};

use crate::child::{self, Outcome};
use crate::shrink::shrink;
use crate::stored::{self, Stored};

/// A stored fault may hide in some runs, because any change to the nodes changes their timing.
const ATTEMPTS: u64 = 3;
/// Each takes minutes to shrink.
const FAILURES_PRINTED: usize = 6;

pub(crate) struct Search {
    pub(crate) known: Vec<Stored>,
    pub(crate) shrinks: bool,
    pub(crate) log: Option<String>,
}

struct Run {
    name: String,
    plan: Plan,
    outcome: Outcome,
}

impl Search {
    fn tolerated(&self) -> Vec<Symptom> {
        self.known
            .iter()
            .filter_map(|known| known.symptom.clone())
            .collect()
    }

    /// Begins no run after `limit`. Returns whether all passed.
    pub(crate) fn run(
        &self,
        plans: impl Iterator<Item = (String, Plan)> + Send,
        limit: Option<Duration>,
    ) -> anyhow::Result<bool> {
        let (started, stop) = (Instant::now(), Stop::Unless(self.tolerated()));
        let has_found_mutant = AtomicBool::new(false);
        let plans = plans.take_while(|_| {
            limit.is_none_or(|limit| started.elapsed() < limit)
                && !has_found_mutant.load(Ordering::Relaxed)
        });
        let runs = child::on_all_cores(plans, |(name, plan)| {
            let outcome = child::run(&plan, &stop, self.log.as_deref())?;
            if plan.mutant.is_some() && outcome.report.failure.is_some() {
                has_found_mutant.store(true, Ordering::Relaxed);
            }
            println!("{name}: {}", summary(&plan, &outcome));
            Ok(Run {
                name,
                plan,
                outcome,
            })
        })?;
        self.print_totals(&runs);
        let failed = runs
            .iter()
            .filter_map(|run| Some((run, run.outcome.report.failure.as_ref()?)));
        let mut failures = Vec::from_iter(failed);
        // The simplest first, since its symptom may cover others.
        failures.sort_by_key(|(_, finding)| (finding.symptom.during.len(), finding.seconds));
        let mut printed = Vec::<Symptom>::new();
        for (run, finding) in &failures {
            if printed.len() < FAILURES_PRINTED
                && !printed
                    .iter()
                    .any(|symptom| symptom.covers(&finding.symptom))
            {
                printed.push(self.print_failure(run, finding)?);
            }
        }
        Ok(failures.is_empty())
    }

    fn print_totals(&self, runs: &[Run]) {
        let reports = || runs.iter().map(|run| &run.outcome.report);
        let mut counts = BTreeMap::<&str, u64>::new();
        for (what, count) in reports().flat_map(|report| &report.counts) {
            *counts.entry(what).or_default() += count;
        }
        println!(
            "\n{}",
            Vec::from_iter(counts.iter().map(|(what, count)| format!("{what} {count}"))).join(", ")
        );
        for known in &self.known {
            let is_it = |finding: &Finding| {
                known
                    .symptom
                    .as_ref()
                    .is_some_and(|symptom| symptom.covers(&finding.symptom))
            };
            let seen = reports()
                .filter(|report| report.tolerated.iter().any(is_it))
                .count();
            if seen > 0 {
                println!(
                    "known: the symptom of {} (issue {}) in {seen} of the runs",
                    known.name,
                    known.issue.unwrap_or(0)
                );
            }
        }
        let stall = reports().map(|report| report.longest_stall).max();
        println!(
            "the longest stall of pushes took {:.1} s",
            stall.unwrap_or_default().as_secs_f64()
        );
        let cpu_seconds: f64 = runs.iter().map(|run| run.outcome.cpu_seconds).sum();
        let steps: usize = reports().map(|report| report.steps).sum();
        let seconds: u64 = reports().map(|report| report.seconds).sum();
        println!(
            "{} of {} runs failed; {steps} steps and {} simulated minutes in {cpu_seconds:.0} CPU seconds: {:.0} times real time, {:.0} steps for each CPU hour",
            reports().filter(|report| report.failure.is_some()).count(),
            runs.len(),
            seconds / 60,
            seconds as f64 / cpu_seconds,
            steps as f64 * 3600.0 / cpu_seconds,
        );
    }

    fn print_failure(&self, run: &Run, finding: &Finding) -> anyhow::Result<Symptom> {
        println!(
            "\nFAILED: {}, step {}: {}\n{}",
            run.name, finding.steps, finding.symptom, finding.detail
        );
        let (mut plan, mut finding) = (run.plan.clone(), finding.clone());
        plan.steps.truncate(finding.steps);
        if self.shrinks {
            println!("shrinking {} steps", plan.steps.len());
            let (rule, stop) = (finding.symptom.rule, Stop::Unless(self.tolerated()));
            let fails = |plan: &Plan| {
                if plan.check().is_err() {
                    return Ok(None);
                }
                let failure = child::run(plan, &stop, None)?.report.failure;
                Ok(failure.filter(|failure| failure.symptom.rule == rule))
            };
            (plan, finding) = shrink(plan, finding, fails)?;
            println!(
                "after step {}: {}\n{}",
                finding.steps, finding.symptom, finding.detail
            );
        }
        println!(
            "Save this for --replay:\n{}",
            stored::text(&finding.symptom, &plan)?
        );
        Ok(finding.symptom)
    }

    /// Returns whether each plan ended as its file says.
    pub(crate) fn replay(&self, all: Vec<Stored>) -> anyhow::Result<bool> {
        let (expecting, passing): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|stored| stored.symptom.is_some());
        let shown = child::on_all_cores(expecting.iter(), |stored| self.show(stored))?;
        // A mended fault that returns must not pass for a known one.
        let strict = Search {
            known: Vec::new(),
            shrinks: self.shrinks,
            log: self.log.clone(),
        };
        let have_passed = passing.is_empty()
            || strict.run(
                passing.into_iter().map(|stored| (stored.name, stored.plan)),
                None,
            )?;
        Ok(have_passed && shown.into_iter().all(|is_shown| is_shown))
    }

    /// Whether the stored symptom appears, and no unknown one beside it.
    fn show(&self, stored: &Stored) -> anyhow::Result<bool> {
        let Some(symptom) = &stored.symptom else {
            return Ok(false);
        };
        // A planted fault or a mutant may break any number of other rules.
        let stop = if stored.plan.planted.is_some() || stored.plan.mutant.is_some() {
            Stop::At(symptom.clone())
        } else {
            Stop::Unless([self.tolerated(), vec![symptom.clone()]].concat())
        };
        let mut has_passed = true;
        for attempt in 0..ATTEMPTS {
            let plan = Plan {
                seed: stored.plan.seed.wrapping_add(attempt),
                ..stored.plan.clone()
            };
            let outcome = child::run(&plan, &stop, self.log.as_deref())?;
            let is_wanted = |finding: &&Finding| symptom.covers(&finding.symptom);
            let mut findings = outcome
                .report
                .tolerated
                .iter()
                .chain(&outcome.report.failure);
            if let Some(finding) = findings.find(is_wanted) {
                println!(
                    "{}: shows {symptom} ({:.1} CPU s): {}",
                    stored.name, outcome.cpu_seconds, finding.detail
                );
                let other = outcome
                    .report
                    .failure
                    .iter()
                    .find(|other| !is_wanted(other));
                if let Some(other) = other {
                    println!(
                        "{}: also shows {}: {:.200}",
                        stored.name, other.symptom, other.detail
                    );
                }
                return Ok(other.is_none());
            }
            has_passed &= outcome.report.failure.is_none() && outcome.report.not_judged.is_empty();
            println!("{}: {}", stored.name, summary(&plan, &outcome));
        }
        println!(
            "FAILED: {} did not show {symptom} in {ATTEMPTS} runs. {}",
            stored.name, stored.about
        );
        if has_passed && stored.issue.is_some() {
            println!(
                "If that is mended, move the file to tests/simulation/mended, without its symptom and issue."
            );
        }
        Ok(false)
    }
}

fn summary(plan: &Plan, outcome: &Outcome) -> String {
    let report = &outcome.report;
    let verdict = report.failure.as_ref().map_or_else(
        || "passed".to_owned(),
        |finding| {
            format!(
                "step {}, {}: {:.200}",
                finding.steps, finding.symptom, finding.detail
            )
        },
    );
    let known = BTreeSet::from_iter(
        report
            .tolerated
            .iter()
            .map(|finding| format!("\n    known: step {}, {}", finding.steps, finding.symptom)),
    );
    let not_judged = report.not_judged.iter();
    let gaps = not_judged
        .map(|(why, count)| (format!("not judged: {why}"), *count))
        .chain([
            ("skipped steps".to_owned(), report.skipped_steps),
            ("failed commands".to_owned(), report.failed_commands),
        ])
        .filter(|(_, count)| *count > 0);
    let gaps = String::from_iter(gaps.map(|(what, count)| format!("; {what} {count}")));
    format!(
        "{} machines, {} steps, {} s in {:.1} CPU s, longest stall {} s: {verdict}{gaps}{}",
        plan.machines.len(),
        report.steps,
        report.seconds,
        outcome.cpu_seconds,
        report.longest_stall.as_secs(),
        String::from_iter(known)
    )
}
