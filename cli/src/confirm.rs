//! Confirmation of what cannot be undone.

use std::io::Write as _;

use crate::client::CommandError;

/// Fails with `refusal` unless standard input says yes.
pub(crate) fn confirm(question: &str, refusal: &str) -> Result<(), CommandError> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    let read = std::io::stderr()
        .flush()
        .and_then(|()| std::io::stdin().read_line(&mut answer));
    if read.is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        Ok(())
    } else {
        Err(CommandError::Refused(refusal.to_owned()))
    }
}
