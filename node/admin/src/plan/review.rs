//! The caller's conditions on a plan, and the one gate that checks them.

use std::sync::Arc;

use futures::future::Either;
use metadata::resource::Invalid;
use parking_lot::{Mutex, MutexGuard};
use proto::admin::Plan;
use runtime::DryRun;

use crate::{AdminError, Result};

/// What the caller demands of a plan. By default, nothing.
#[derive(Clone, Debug, Default)]
pub struct ReviewOptions {
    /// Stop at the plan.
    pub dry_run: bool,
    /// Stop if it has a warning.
    pub strict: bool,
    /// Stop unless it has this ID; empty: any.
    pub plan_id: String,
    /// Stop unless it only adds resources, so that a person can confirm it.
    pub asks: bool,
    /// About the request itself. They join those of the plan.
    pub warnings: Vec<String>,
    /// Why the request is invalid. It is raised at the gate, so that a refused caller learns of their refusal instead.
    pub objection: Option<String>,
}

/// Why a change stopped at its plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Held {
    /// [`ReviewOptions::dry_run`].
    #[error("dry run: nothing was changed")]
    DryRun,
    /// [`ReviewOptions::asks`].
    #[error("nothing was changed, because the plan is not confirmed")]
    Unconfirmed,
    /// [`ReviewOptions::strict`].
    #[error("nothing was changed, because the plan has warnings")]
    Warnings,
    /// [`ReviewOptions::plan_id`].
    #[error("nothing was changed, because the plan is not the one that was confirmed")]
    Changed,
}

/// One request's options, and afterwards its plan. The default admits everything and keeps nothing.
#[derive(Clone, Debug, Default)]
pub struct Review {
    options: Arc<ReviewOptions>,
    outcome: Option<Arc<Mutex<Outcome>>>,
    /// Ends when the gate admits a change.
    dry_run: DryRun,
}

#[derive(Debug, Default)]
struct Outcome {
    plan: Option<Plan>,
    held: Option<Held>,
}

/// A service whose changes have plans.
pub trait Reviewed {
    /// The same service for one request, whose changes pass through `review`.
    #[must_use]
    fn reviewed(&self, review: &Review) -> Self;
}

impl Review {
    /// For one request.
    pub fn new(options: ReviewOptions) -> Review {
        Review {
            options: Arc::new(options),
            outcome: Some(Arc::default()),
            dry_run: DryRun::default(),
        }
    }

    /// Runs the request's handler. If the review could stop the change, the log refuses the handler's proposals until the gate
    /// has admitted a plan. So a handler that forgets the review fails, and changes nothing.
    pub fn guard<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        if self.may_hold() {
            Either::Left(self.dry_run.run(handler))
        } else {
            Either::Right(handler)
        }
    }

    /// Lets a form that has no plan make its change. Refuses a dry run.
    pub fn proceed_without_plan(&self) -> Result<()> {
        if self.options.dry_run {
            return Err(Invalid("this form has no preview".to_owned()).into());
        }
        self.dry_run.end();
        Ok(())
    }

    /// Fails unless the operation has reached the gate. Call it before reporting the success of an operation with a plan.
    pub fn require_plan(&self) -> Result<()> {
        if self.outcome().is_some_and(|outcome| outcome.plan.is_some()) {
            return Ok(());
        }
        let reason = "the operation ended without a plan";
        Err(AdminError::Internal(reason.to_owned()))
    }

    /// As they were given.
    pub fn options(&self) -> &ReviewOptions {
        &self.options
    }

    /// `None` until the operation has reached the gate.
    pub fn plan(&self) -> Option<Plan> {
        self.outcome()?.plan.clone()
    }

    /// `None` unless the gate has stopped the operation.
    pub fn held(&self) -> Option<Held> {
        self.outcome()?.held
    }

    fn outcome(&self) -> Option<MutexGuard<'_, Outcome>> {
        Some(self.outcome.as_ref()?.lock())
    }

    /// Whether somebody may read the plan before anything changes.
    pub(crate) fn is_preview(&self) -> bool {
        self.options.dry_run || self.options.asks
    }

    /// False if every plan is admitted, so that an operation need not work one out in advance.
    pub(crate) fn may_hold(&self) -> bool {
        let options = &*self.options;
        self.is_preview()
            || options.strict
            || !options.plan_id.is_empty()
            || options.objection.is_some()
    }

    /// The gate. `is_own_dry_run`: the operation will change nothing, and has a reply of its own for that.
    pub(crate) fn admit(&self, mut plan: Plan, is_own_dry_run: bool) -> Result<()> {
        let options = &*self.options;
        if let Some(objection) = &options.objection {
            return Err(Invalid(objection.clone()).into());
        }
        plan.warnings.extend(options.warnings.iter().cloned());
        let only_adds = plan.counts.is_empty()
            && plan.warnings.is_empty()
            && plan.changes.iter().all(|one| one.action == "create");
        let held = if !options.plan_id.is_empty() && !options.plan_id.eq_ignore_ascii_case(&plan.id)
        {
            Some(Held::Changed)
        } else if options.strict && !plan.warnings.is_empty() {
            Some(Held::Warnings)
        } else if is_own_dry_run {
            None
        } else if options.dry_run {
            Some(Held::DryRun)
        } else {
            (options.asks && !only_adds).then_some(Held::Unconfirmed)
        };
        if let Some(mut outcome) = self.outcome() {
            *outcome = Outcome {
                plan: Some(plan),
                held,
            };
        }
        if held.is_none() && !is_own_dry_run {
            self.dry_run.end();
        }
        held.map_or(Ok(()), |held| Err(AdminError::Held(held)))
    }
}
