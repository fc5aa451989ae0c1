//! Recognises configs and layers as runtimes do.

use std::fmt;

use oci::Digest;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Reaches the magic number of EROFS.
pub(super) const PREFIX_BYTES: usize = 1028;
const TAR_BLOCK_BYTES: usize = 512;
const TAR_CHECKSUM: std::ops::Range<usize> = 148..156;
const DIFF_IDS_MAX_BYTES: usize = 256 << 10;
/// With their offsets: gzip, bzip2, xz, zstd, its skippable frames, WebAssembly, SquashFS, SIF and EROFS.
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

/// A manifest's config.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Config {
    /// It may describe an image; with its diff IDs, if every reader would find the same.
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
            // Go reads some JSON that serde does not.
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

/// The first two values under these keys of an object, which Go matches in any case and also when repeated.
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
                // By way of upper case, which also folds the long s.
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

/// Whether a layer that starts like this is an archive, a file system or a module.
pub(super) fn is_unpackable(start: &[u8]) -> bool {
    let has =
        |(at, magic): &(usize, &[u8])| start.get(*at..).is_some_and(|rest| rest.starts_with(magic));
    MAGIC_NUMBERS.iter().any(has) || start.get(..TAR_BLOCK_BYTES).is_some_and(is_tar_header)
}

/// The oldest format has no magic number and may be all text; only the checksum is certain.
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
