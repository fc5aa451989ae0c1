//! Detects image configs and layers from their bytes, in the same way as container runtimes.

use std::fmt;

use oci::Digest;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The number of bytes to read from the start of a layer. It covers the furthest magic number, that of EROFS at offset
/// 1024.
pub(super) const PREFIX_BYTES: usize = 1028;
const TAR_BLOCK_BYTES: usize = 512;
const TAR_CHECKSUM: std::ops::Range<usize> = 148..156;
const DIFF_IDS_MAX_BYTES: usize = 256 << 10;
/// The offsets and magic numbers of gzip, bzip2, xz, zstd, zstd's skippable frames, WebAssembly, SquashFS, SIF and
/// EROFS, in that order.
const MAGIC_NUMBERS: [(usize, &[u8]); 9] = [
    (0, b"\x1f\x8b"),
    (0, b"BZh"),
    (0, b"\xfd7zXZ"),
    (0, b"\x28\xb5\x2f\xfd"),
    (1, b"\x2a\x4d\x18"),
    (0, b"\0asm"),
    (0, b"hsqs"),
    (32, b"SIF_MAGIC"),
    (1024, b"\xe2\xe1\xf5\xe0"),
];

/// The kind of content in a manifest's config blob.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Config {
    /// The config may describe a runnable image. The value is the config's list of diff IDs. It is `None` if that list
    /// is missing, malformed or too long, or if different JSON parsers could read different lists.
    Image(Option<Vec<Digest>>),
    Other,
}

impl Config {
    pub(super) fn of(json: &[u8]) -> Config {
        if !json.trim_ascii_start().starts_with(b"{") && !json.trim_ascii().is_empty() {
            return Config::Other;
        }
        match values(json, &["rootfs", "architecture", "os"]) {
            Some(found) if found.is_empty() => Config::Other,
            None if json.is_empty() => Config::Other,
            // Treat unparsable JSON as an image config too, because Go runtimes accept some JSON that serde rejects.
            _ => Config::Image(diff_ids(json)),
        }
    }
}

fn diff_ids(config: &[u8]) -> Option<Vec<Digest>> {
    let only = |json, name| match values(json, &[name])?[..] {
        [value] => Some(value.get().as_bytes()),
        _ => None,
    };
    let list = only(only(config, "rootfs")?, "diff_ids")?;
    serde_json::from_slice(Some(list).filter(|list| list.len() <= DIFF_IDS_MAX_BYTES)?).ok()
}

/// Returns the values of the first two members of a JSON object whose keys are in `keys`. Like Go's parser, this
/// function ignores the case of keys and accepts duplicate keys.
fn values<'j>(json: &'j [u8], keys: &[&str]) -> Option<Vec<&'j RawValue>> {
    struct Finder<'k>(&'k [&'k str]);

    impl<'j> Visitor<'j> for Finder<'_> {
        type Value = Vec<&'j RawValue>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut found = Vec::new();
            while let Some((key, value)) = map.next_entry::<String, &RawValue>()? {
                // Convert to upper case first, so that the Unicode long s (U+017F) matches `s`, as it does in Go.
                if found.len() < 2 && self.0.contains(&key.to_uppercase().to_lowercase().as_str()) {
                    found.push(value);
                }
            }
            Ok(found)
        }
    }

    serde_json::Deserializer::from_slice(json)
        .deserialize_map(Finder(keys))
        .ok()
}

/// Returns true if `start` is the beginning of compressed data, a tar archive, a file system image or a WebAssembly
/// module.
pub(super) fn is_unpackable(start: &[u8]) -> bool {
    let has =
        |(at, magic): &(usize, &[u8])| start.get(*at..).is_some_and(|rest| rest.starts_with(magic));
    MAGIC_NUMBERS.iter().any(has) || start.get(..TAR_BLOCK_BYTES).is_some_and(is_tar_header)
}

/// Returns true if the block has a valid tar header checksum. This is the only reliable test, because the oldest tar
/// format has no magic number and may look like text.
fn is_tar_header(block: &[u8]) -> bool {
    let digits = block[TAR_CHECKSUM]
        .iter()
        .skip_while(|byte| matches!(byte, b' ' | 0));
    let stated = digits
        .take_while(|byte| matches!(byte, b'0'..=b'7'))
        .fold(0, |sum, digit| sum * 8 + i64::from(digit - b'0'));
    let summed = block.iter().enumerate().map(|(at, byte)| {
        if TAR_CHECKSUM.contains(&at) {
            b' '
        } else {
            *byte
        }
    });
    stated == summed.clone().map(i64::from).sum::<i64>()
        || stated
            == summed
                .map(|byte| i64::from(byte.cast_signed()))
                .sum::<i64>()
}

pub(super) fn is_text(start: &[u8]) -> bool {
    let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    !start.is_empty() && !start.iter().any(is_binary)
}
