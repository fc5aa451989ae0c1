//! Asks the user to confirm an action that cannot be undone.

use std::fs::File;
use std::io::{IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;

use crate::client::CommandError;

/// Asks `question` and reads the answer from standard input. Returns `refusal` as an error unless the answer is yes.
pub(crate) fn confirm(question: &str, refusal: &str) -> Result<(), CommandError> {
    eprint!("{question} [y/N] ");
    if std::io::stdin().is_terminal() && !std::io::stderr().is_terminal() {
        // The user cannot see standard error, so the command would seem to hang.
        let terminal = std::io::stdin()
            .as_fd()
            .try_clone_to_owned()
            .map(File::from);
        let _ = terminal.and_then(|mut terminal| {
            write!(
                terminal,
                "any warnings went to standard error; {question} [y/N] "
            )
        });
    }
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
