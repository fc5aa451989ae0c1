//! Keeps the files that a command writes away from the other users of the machine.

/// The commands whose files are meant for other users' programs. `mirror-config` protects its own secrets.
const WRITE_PUBLIC_FILES: [&str; 4] =
    ["man", "mirror-config", "snapshot import", "snapshot keygen"];

/// The commands that print a secret, which users redirect to a file.
const PRINT_SECRETS: [&str; 5] = [
    "certs new",
    "member token",
    "robot add",
    "token create",
    "webhook add",
];

/// Prepares the process for `command`, such as `backup create`.
pub(crate) fn protect(command: &str) {
    if !WRITE_PUBLIC_FILES.contains(&command) {
        trust::private::restrict_new_files();
    }
    if PRINT_SECRETS.contains(&command) {
        trust::private::restrict_output();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_command_exists() {
        let program = crate::program();
        for path in WRITE_PUBLIC_FILES.iter().chain(&PRINT_SECRETS) {
            let found = path
                .split(' ')
                .try_fold(&program, clap::Command::find_subcommand);
            assert!(found.is_some(), "{path}");
        }
    }
}
