//! Asks the user to confirm an action that cannot be undone.

use std::fs::File;
use std::io::{IsTerminal as _, Write as _};

use crate::client::CommandError;

/// Asks `question` and reads the answer from standard input. Returns `refusal` as an error unless the answer is yes.
pub(crate) fn confirm(question: &str, refusal: &str) -> Result<(), CommandError> {
    eprint!("{question} [y/N] ");
    if std::io::stdin().is_terminal() && !std::io::stderr().is_terminal() {
        // The user cannot see standard error, so the command would seem to hang.
        let shown =
            format!("standard error is redirected, so check it for warnings\n{question} [y/N] ");
        let terminal = File::options().write(true).open("/dev/stdin");
        let _ = terminal.and_then(|mut terminal| terminal.write_all(shown.as_bytes()));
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
