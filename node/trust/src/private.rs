//! Keeps what this process writes away from the other users of the machine.

use rustix::fs::{FileType, Mode};

/// Removes the access of other users from every file and directory that this process and its children create. The
/// group keeps its access.
pub fn restrict_new_files() {
    let inherited = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(inherited | Mode::RWXO);
}

/// If standard output is redirected to a file, makes that file accessible only to its owner. Call this function before
/// printing a secret.
pub fn restrict_output() {
    let output = std::io::stdout();
    if let Ok(found) = rustix::fs::fstat(&output)
        && FileType::from_raw_mode(found.st_mode).is_file()
    {
        // The change fails for another user's file, and on file systems without modes. The output is wanted even so.
        let _ = rustix::fs::fchmod(&output, Mode::from_raw_mode(found.st_mode) & Mode::RWXU);
    }
}
