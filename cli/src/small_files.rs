//! Reads small files whose paths are given on the command line. The path `-` stands for standard input.

use std::io::Read as _;
use std::path::Path;

use trust::pem;

use crate::client::CommandError;

/// Reads a file, or standard input if `path` is `-`. Fails if the input exceeds `max_bytes`.
pub(crate) fn read_input(path: &Path, max_bytes: u64) -> Result<Vec<u8>, CommandError> {
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(max_bytes + 1).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(max_bytes + 1).read_to_end(&mut bytes))
    };
    match read {
        Ok(length) if length as u64 <= max_bytes => Ok(bytes),
        Ok(_) => Err(CommandError::Usage(format!(
            "{}: larger than {max_bytes} bytes",
            path.display()
        ))),
        Err(error) => Err(CommandError::Usage(format!("{}: {error}", path.display()))),
    }
}

/// Reads a small text file. Returns an empty string if `path` is `None`.
pub(crate) fn read_text(path: Option<&Path>) -> Result<String, CommandError> {
    let bytes = path
        .map(|path| read_input(path, 64 << 10))
        .transpose()?
        .unwrap_or_default();
    Ok(input::lossy_text(&bytes).into_owned())
}

/// Reads the certificates of a PEM file, and leaves out a private key beside them. Returns an empty string if `path` is
/// `None`.
pub(crate) fn read_certificates(path: Option<&Path>) -> Result<String, CommandError> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    let bytes = read_input(path, pem::FILE_MAX_BYTES)?;
    let found = pem::certificates(&bytes).and_then(|_| pem::only_certificates(&bytes));
    found.map_err(|error| CommandError::Usage(format!("{}: {error}", path.display())))
}
