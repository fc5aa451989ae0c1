//! Makes a failing plan smaller while it still breaks the same rule.

use simulation::plan::{Action, Plan, Step};
use simulation::report::Finding;

use crate::child;

/// `fails` runs a plan, and returns its finding if that is of the wanted kind.
pub(crate) fn shrink(
    plan: Plan,
    finding: Finding,
    fails: impl Fn(&Plan) -> anyhow::Result<Option<Finding>> + Sync,
) -> anyhow::Result<(Plan, Finding)> {
    let mut best = Best {
        plan,
        finding,
        fails,
    };
    best.plan.steps.truncate(best.finding.steps);
    // The last step is the one that fails.
    let mut size = best.plan.steps.len().div_ceil(2).max(1);
    loop {
        best.reduce(|plan, position| {
            let (start, last) = (position * size, plan.steps.len().saturating_sub(1));
            (start < last).then(|| drop(plan.steps.drain(start..last.min(start + size))))
        })?;
        if size == 1 {
            break;
        }
        size = size.div_ceil(2);
    }
    best.reduce(|plan, position| {
        let machine = plan
            .machines
            .iter_mut()
            .skip(1)
            .rev()
            .filter(|spec| !spec.joins_later)
            .nth(position)?;
        machine.joins_later = true;
        Some(())
    })?;
    best.reduce(|plan, position| {
        (position < plan.rules.len()).then(|| drop(plan.rules.remove(position)))
    })?;
    best.reduce(|plan, position| {
        (position == 0 && std::mem::take(&mut plan.slow_repair)).then_some(())
    })?;
    best.reduce(|plan, position| {
        (position == 0 && std::mem::take(&mut plan.slow_syncs)).then_some(())
    })?;
    // A smaller cluster may need fewer steps.
    best.reduce(|plan, position| {
        (position + 1 < plan.steps.len()).then(|| drop(plan.steps.remove(position)))
    })?;
    best.reduce(|plan, position| {
        let is_short = |step: &&mut Step| step.0 > 0 && step.1 != Action::Judge;
        plan.steps
            .iter_mut()
            .filter(is_short)
            .nth(position)
            .map(|step| step.0 = 0)
    })?;
    Ok((best.plan, best.finding))
}

struct Best<F> {
    plan: Plan,
    finding: Finding,
    fails: F,
}

impl<F: Fn(&Plan) -> anyhow::Result<Option<Finding>> + Sync> Best<F> {
    /// Tries `edit` at positions from 0 until it returns `None`, and keeps each edit after which the plan still fails.
    fn reduce(&mut self, edit: impl Fn(&mut Plan, usize) -> Option<()>) -> anyhow::Result<()> {
        let mut position = 0;
        loop {
            let edited = |position| {
                let mut plan = self.plan.clone();
                edit(&mut plan, position).map(|()| plan)
            };
            let mut candidates =
                Vec::from_iter((position..position + child::cores()).map_while(edited));
            if candidates.is_empty() {
                return Ok(());
            }
            let findings = child::on_all_cores(candidates.iter(), &self.fails)?;
            match findings
                .into_iter()
                .enumerate()
                .find_map(|(offset, finding)| Some((offset, finding?)))
            {
                Some((offset, finding)) => {
                    self.plan = candidates.swap_remove(offset);
                    self.plan.steps.truncate(finding.steps);
                    self.finding = finding;
                    position += offset;
                }
                None => position += candidates.len(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use simulation::report::{Rule, Symptom};

    use super::*;

    #[test]
    fn only_the_steps_and_machines_that_matter_remain() {
        let needed = [Action::Skew(0, 7), Action::Skew(0, 8), Action::Skew(0, 9)];
        let fails = |plan: &Plan| {
            let position = |action: &Action| plan.steps.iter().position(|step| step.1 == *action);
            let last = needed
                .iter()
                .map(position)
                .collect::<Option<Vec<_>>>()
                .and_then(|all| all.last().copied());
            Ok(last.map(|last| Finding {
                symptom: Symptom {
                    rule: Rule::Push,
                    during: [].into(),
                },
                steps: last + 1,
                seconds: 0,
                detail: String::new(),
            }))
        };
        let mut plan = simulation::generate::plan(3);
        for (position, action) in [2, 3, 13].into_iter().zip(&needed) {
            plan.steps.insert(position, Step(5, action.clone()));
        }
        let finding = fails(&plan).unwrap().unwrap();
        let (plan, finding) = shrink(plan, finding, fails).unwrap();
        assert_eq!(plan.steps, needed.clone().map(|action| Step(0, action)));
        assert_eq!(finding.steps, 3);
        assert!(plan.rules.is_empty() && plan.machines[1..].iter().all(|spec| spec.joins_later));
    }
}
