//! Submits a deletion of many objects, after asking for confirmation on a terminal.

use std::io::IsTerminal as _;

use proto::calls::Call;

use crate::client::{CommandError, Endpoints};
use crate::confirm::confirm;
use crate::output::{Format, printable};
use crate::plan::{self, Wire};

/// A gRPC call that deletes from one repository.
pub(crate) struct Deletion<'a, Q, R> {
    pub(crate) call: Call<Q, R>,
    pub(crate) repository: &'a str,
    /// True if the command names exactly what it deletes, so that only harm needs a confirmation.
    pub(crate) is_confirmed: bool,
    /// True if the affected tags are printed before the confirmation prompt.
    pub(crate) lists_effects: bool,
}

impl<Q: Wire, R: Wire> Deletion<'_, Q, R> {
    /// Sends the request. On a terminal, first shows what would be deleted and asks for confirmation, unless `--yes`,
    /// `--dry-run` or `--plan` was given. Asks again if the repository has changed in the meantime.
    pub(crate) async fn submit(
        &self,
        endpoints: &Endpoints,
        format: Format,
        wanted: &Q,
    ) -> Result<R, CommandError> {
        let (mut review, call) = (endpoints.review().clone(), self.call);
        // The request has no deadline, because a large repository takes a long time to delete: each manifest needs its own
        // Raft log entry.
        let request = || tonic::Request::new(wanted.clone());
        let is_reviewed = review.yes || review.dry_run || !review.plan_id.is_empty();
        if self.is_confirmed || is_reviewed || !std::io::stdin().is_terminal() {
            return Ok(plan::submit(endpoints, format, call, request())
                .await?
                .into_inner());
        }
        review.dry_run = true;
        loop {
            let change = plan::Change {
                call,
                review: &review,
            };
            let (deleted, planned, refusal) = change.send(endpoints, request()).await?;
            if let Some(deleted) = deleted {
                return Ok(deleted);
            }
            let planned = planned.unwrap_or_default();
            for effect in planned.effects.iter().filter(|_| self.lists_effects) {
                eprintln!("{} {}", effect.action, printable(&effect.target));
            }
            plan::remark(&planned);
            if review.strict && !planned.warnings.is_empty() {
                return Err(CommandError::Refused(refusal));
            }
            let again = if review.dry_run {
                ""
            } else {
                "the repository has changed; "
            };
            let question = format!(
                "{again}this {} of {}; continue?",
                planned.summary(),
                self.repository
            );
            confirm(&question, "nothing was deleted")?;
            (review.dry_run, review.plan_id) = (false, planned.id);
        }
    }
}
