//! Tests how features interact. It generates sequences of pushes, signatures, rules, accounts, grants, webhooks, image
//! sets, files, scans, releases, retention runs and garbage collections, and verifies each step with real requests.
//! `FEATURE_SEEDS=1000..11000` runs other sequences.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test")]

mod cases;
mod consequences;
mod content;
mod counting;
mod explain;
mod growth;
mod guards;
mod harm;
mod mistakes;
mod observe;
mod oracles;
mod planned;
mod releases;
mod scanner;
mod sites;
mod steps;
mod unattended;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;

use self::oracles::Finding;
use self::steps::Step;
use self::world::{Outcome, World};

const GATE_SEEDS: Range<u64> = 0..50;

/// How often each step had each outcome, to show that the sequences reach what they are meant to.
type Coverage = BTreeMap<String, u64>;

fn run(steps: &[Step], coverage: &mut Coverage) -> Option<Finding> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut world = World::scanning().await;
        let mut before = world.observe().await;
        for step in steps {
            if matches!(step, Step::Release(..)) {
                Box::pin(world.let_release_scan(step)).await;
                before = world.observe().await;
            }
            let outcome = Box::pin(world.take(step)).await;
            let mut after = world.observe().await;
            *coverage.entry(outcome.label(step)).or_default() += 1;
            if let Err(finding) = oracles::judge(step, &outcome, &before, &after) {
                return Some(finding);
            }
            if matches!(&outcome, Outcome::Changed(plan) if plan.warnings.is_empty())
                && world.scan_new_tags(&before, &after).await
            {
                let scanned = world.observe().await;
                if let Err(finding) =
                    unattended::new_tags_stay_pullable([&before, &after, &scanned])
                {
                    return Some(finding);
                }
                after = scanned;
            }
            before = after;
        }
        None
    })
}

/// Leaves out each step that the finding does not need.
fn shrink(mut steps: Vec<Step>, mut finding: Finding) -> String {
    for at in (0..steps.len()).rev() {
        let mut fewer = steps.clone();
        fewer.remove(at);
        if let Some(again) = run(&fewer, &mut Coverage::new())
            && again.oracle == finding.oracle
        {
            steps = fewer;
            finding = again;
        }
    }
    let lines = Vec::from_iter(steps.iter().map(|step| format!("  {step:?}")));
    format!("{}\n{}", finding.detail, lines.join("\n"))
}

fn seeds(variable: &str, default: Range<u64>) -> Range<u64> {
    std::env::var(variable).map_or(default, |text| {
        let (first, end) = text.split_once("..").expect("FIRST..END");
        first.parse().unwrap()..end.parse().unwrap()
    })
}

#[test]
fn plans_deletes_and_explanations_agree_with_real_requests() {
    let mut coverage = Coverage::new();
    let mut found = BTreeMap::<&str, (u64, String)>::new();
    for seed in seeds("FEATURE_SEEDS", GATE_SEEDS) {
        let steps = steps::draw(seed);
        if let Some(finding) = run(&steps, &mut coverage) {
            let first = found
                .entry(finding.oracle)
                .or_insert_with(|| (0, format!("seed {seed}: {}", shrink(steps, finding))));
            first.0 += 1;
        }
    }
    println!("{coverage:#?}");
    for (oracle, (count, example)) in &found {
        println!("{oracle}, in {count} sequences; {example}\n");
    }
    assert!(found.is_empty(), "{:?}", found.keys());
    for label in ["Apply", "Disable", "Prune", "Release", "Remove", "Webhook"] {
        for outcome in ["passed", "warned"] {
            let label = format!("{label} {outcome}");
            assert!(coverage.contains_key(&label), "no step was: {label}");
        }
    }
}
