//! Asks the user to confirm an action that cannot be undone.

use std::io::Write as _;

use crate::client::CommandError;

/// Asks `question` and reads the answer from standard input. Returns `refusal` as an error unless the answer is yes.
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
