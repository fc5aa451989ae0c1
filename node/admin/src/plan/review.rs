//! Checks a plan against the caller's conditions, such as `--dry-run` and `--strict`, before the change is made.

use std::sync::Arc;

use futures::future::Either;
use metadata::resource::Invalid;
use parking_lot::{Mutex, MutexGuard};
use proto::admin::Plan;
use runtime::DryRun;

use crate::{AdminError, Result};

/// The conditions under which a planned change may proceed. By default, a change proceeds unless it causes harm.
#[derive(Clone, Debug, Default)]
pub struct ReviewOptions {
    /// If true, the plan is computed but the change is not made.
    pub dry_run: bool,
    /// If true, the change is not made if its plan has a warning.
    pub strict: bool,
    /// If not empty, the change is made only if its plan has this ID.
    pub plan_id: String,
    /// If true, the change is made even if its plan has harms. A matching `plan_id` accepts them too.
    pub yes: bool,
    /// The options that the user gave to a command, or cleared. Empty if the request is no command, but a file, a form
    /// or a REST call, which replace whole resources.
    pub given_options: Vec<String>,
    /// If true, the change is held for a person to confirm. The exception is a change that only creates resources, and
    /// has no other effects or warnings.
    pub asks: bool,
    /// Warnings about the request itself, which are appended to the plan's warnings.
    pub warnings: Vec<String>,
    /// A validation error in the request, if any. The error is delayed until the plan is reviewed, so that an
    /// unauthorized caller gets the permission error instead.
    pub objection: Option<String>,
}

/// The reason why a change was planned but not made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Held {
    /// The caller requested a dry run with [`ReviewOptions::dry_run`].
    #[error("dry run: nothing was changed")]
    DryRun,
    /// The plan needs a person's confirmation, as requested with [`ReviewOptions::asks`].
    #[error("nothing was changed, because the plan is not confirmed")]
    Unconfirmed,
    /// The plan has warnings, and [`ReviewOptions::strict`] is set.
    #[error("nothing was changed, because the plan has warnings")]
    Warnings,
    /// The plan has harms, and the caller has not accepted them.
    #[error("nothing was changed, because the change would cause the harm that its plan describes")]
    Harm,
    /// The plan's ID differs from [`ReviewOptions::plan_id`].
    #[error("nothing was changed, because the plan is not the one that was confirmed")]
    Changed,
}

/// Holds one request's review options, and stores its plan once that is computed. The default value accepts every
/// change and stores no plan, so it is only for changes that the node makes by itself.
#[derive(Clone, Debug, Default)]
pub struct Review {
    options: Arc<ReviewOptions>,
    outcome: Option<Arc<Mutex<Outcome>>>,
    /// The guard that blocks the request's proposals to the log until its plan is accepted. It is only used if the
    /// options could stop the change.
    dry_run: DryRun,
}

#[derive(Debug, Default)]
struct Outcome {
    plan: Option<Plan>,
    held: Option<Held>,
}

/// A service that computes a plan for each change, so that the change can be reviewed before it is made.
pub trait Reviewed {
    /// Returns a copy of the service for one request. The copy submits the plans of its changes to `review`.
    #[must_use]
    fn reviewed(&self, review: &Review) -> Self;
}

impl Review {
    /// Creates the review for one request.
    pub fn new(options: ReviewOptions) -> Review {
        Review {
            options: Arc::new(options),
            outcome: Some(Arc::default()),
            dry_run: DryRun::default(),
        }
    }

    /// Runs the request's handler. If the options could stop the change, the handler's proposals to the log are refused
    /// until its plan has been accepted. A handler that forgets to submit a plan therefore fails without changing
    /// anything.
    pub fn guard<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        if self.may_hold() {
            Either::Left(self.dry_run.run(handler))
        } else {
            Either::Right(handler)
        }
    }

    /// Allows a change to proceed without a plan, for web forms that do not compute a plan. Returns an error if the
    /// caller requested a dry run.
    pub fn proceed_without_plan(&self) -> Result<()> {
        if self.options.dry_run {
            return Err(Invalid("this form has no preview".to_owned()).into());
        }
        self.dry_run.end();
        Ok(())
    }

    /// Returns an error if the operation has not submitted a plan. Call this before reporting the success of an
    /// operation that should have one.
    pub fn require_plan(&self) -> Result<()> {
        if self.outcome().is_some_and(|outcome| outcome.plan.is_some()) {
            return Ok(());
        }
        let reason = "the operation finished without submitting a plan of its changes for review";
        Err(AdminError::Internal(reason.to_owned()))
    }

    /// Returns the options that this review was created with.
    pub fn options(&self) -> &ReviewOptions {
        &self.options
    }

    /// Returns the operation's plan, or `None` if it has not submitted one yet.
    pub fn plan(&self) -> Option<Plan> {
        self.outcome()?.plan.clone()
    }

    /// Returns the reason why the review stopped the operation, or `None` if it did not.
    pub fn held(&self) -> Option<Held> {
        self.outcome()?.held
    }

    fn outcome(&self) -> Option<MutexGuard<'_, Outcome>> {
        Some(self.outcome.as_ref()?.lock())
    }

    /// Returns true if the request comes from a command, which names everything that it changes.
    pub(crate) fn is_command(&self) -> bool {
        !self.options.given_options.is_empty()
    }

    /// Returns true if the user gave this option to a command, or cleared it.
    pub(crate) fn is_given(&self, option: &str) -> bool {
        self.options
            .given_options
            .iter()
            .any(|given| given == option)
    }

    /// Returns true if a resource that the request replaces keeps this option.
    pub(crate) fn keeps(&self, option: &str) -> bool {
        self.is_command() && !self.is_given(option)
    }

    /// Copies the `old` value of an option to `new`, if the request keeps that option.
    pub(crate) fn keep<T: Clone>(&self, option: &str, new: &mut T, old: &T) {
        if self.keeps(option) {
            new.clone_from(old);
        }
    }

    /// Returns true if the plan may be shown to the user before anything changes.
    pub(crate) fn is_preview(&self) -> bool {
        self.options.dry_run || self.options.asks
    }

    /// Returns true if the options could stop a change that causes no harm. If not, an operation that cannot cause harm
    /// does not need to compute its plan in advance.
    pub(crate) fn may_hold(&self) -> bool {
        let options = &*self.options;
        self.is_preview()
            || options.strict
            || !options.plan_id.is_empty()
            || options.objection.is_some()
    }

    /// Stores the plan, and returns an error if the options do not let the change proceed.
    ///
    /// Set `is_own_dry_run` if the operation handles a dry run itself. It may then continue in order to build its
    /// response, but must change nothing.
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
        } else if options.asks && !only_adds {
            Some(Held::Unconfirmed)
        } else {
            let is_accepted = options.yes || !options.plan_id.is_empty() || self.outcome.is_none();
            (!plan.harms.is_empty() && !is_accepted).then_some(Held::Harm)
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
