//! The file in which a node keeps the addresses of its peers.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

const FILE_MAX_BYTES: u64 = 64 << 10;
const PEERS_MAX: usize = 32;

/// Reads up to 64 KiB of the peers file.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn load(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(FILE_MAX_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the first 32 addresses in a peers file. Accepts any line ending and skips `#` comments.
pub fn parse(bytes: &[u8]) -> Vec<String> {
    let text = crate::lossy_text(bytes);
    let lines = text
        .split(['\r', '\n'])
        .filter_map(|line| line.split('#').next());
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_ascii_graphic() || c == ','));
    words
        .filter(|word| !word.is_empty())
        .take(PEERS_MAX)
        .map(str::to_owned)
        .collect()
}
