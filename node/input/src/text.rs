//! Decodes the text files that users give us. A file with a UTF-16 byte order mark, as Windows PowerShell writes it, is
//! decoded as UTF-16, and any other as UTF-8. The mark is removed.

use std::borrow::Cow;
use std::io::{self, BufRead as _, BufReader, Read};

use encoding_rs::{Decoder, UTF_8};

fn not_text() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "not UTF-8 text; save it with UTF-8 encoding",
    )
}

/// Decodes a file, and fails if any of it is malformed.
pub fn text(bytes: &[u8]) -> io::Result<String> {
    match UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        _ => Err(not_text()),
    }
}

/// Like [`text`], but replaces what is malformed. Use it for files whose content is ASCII, so that a comment in another
/// encoding does no harm.
pub fn lossy_text(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Decodes a stream like [`text`], without holding all of it in memory.
pub struct Chars<R> {
    reader: BufReader<R>,
    /// `None` once the stream has ended.
    decoder: Option<Decoder>,
    decoded: std::vec::IntoIter<char>,
}

impl<R: Read> Chars<R> {
    /// Starts at the beginning of a file.
    pub fn new(reader: R) -> Chars<R> {
        Chars {
            reader: BufReader::new(reader),
            decoder: Some(UTF_8.new_decoder()),
            decoded: Vec::new().into_iter(),
        }
    }

    /// Returns the underlying reader.
    pub fn reader(&self) -> &R {
        self.reader.get_ref()
    }

    fn refill(&mut self, mut decoder: Decoder) -> io::Result<()> {
        let bytes = self.reader.fill_buf()?;
        let is_last = bytes.is_empty();
        let mut text = String::with_capacity(
            decoder
                .max_utf8_buffer_length(bytes.len())
                .unwrap_or_default(),
        );
        let (_, read, is_malformed) = decoder.decode_to_string(bytes, &mut text, is_last);
        if is_malformed {
            return Err(not_text());
        }
        self.reader.consume(read);
        self.decoded = Vec::from_iter(text.chars()).into_iter();
        self.decoder = (!is_last).then_some(decoder);
        Ok(())
    }
}

impl<R: Read> Iterator for Chars<R> {
    type Item = io::Result<char>;

    fn next(&mut self) -> Option<io::Result<char>> {
        while self.decoded.len() == 0 {
            let decoder = self.decoder.take()?;
            if let Err(error) = self.refill(decoder) {
                return Some(Err(error));
            }
        }
        self.decoded.next().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streamed(bytes: &[u8]) -> Option<String> {
        Chars::new(bytes).collect::<io::Result<_>>().ok()
    }

    proptest::proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(start in "[a-z]\\PC{0,20}", times in 0..999_usize) {
            let plain = start.repeat(times);
            let marked = format!("\u{feff}{plain}");
            let wide = |bytes: fn(u16) -> [u8; 2]| Vec::from_iter(marked.encode_utf16().flat_map(bytes));
            for bytes in [plain.as_bytes(), marked.as_bytes(), &wide(u16::to_le_bytes), &wide(u16::to_be_bytes)] {
                assert_eq!(text(bytes).unwrap(), plain);
                assert_eq!(lossy_text(bytes), plain);
                assert_eq!(streamed(bytes).unwrap(), plain);
            }
        }
    }

    #[test]
    fn malformed_text_is_refused_or_replaced() {
        for bytes in [&b"caf\xe9 au lait"[..], b"cut \xc3", b"\xff\xfea\0b"] {
            assert_eq!(text(bytes).unwrap_err().kind(), io::ErrorKind::InvalidData);
            assert_eq!(streamed(bytes), None);
            assert!(lossy_text(bytes).contains('\u{fffd}'));
        }
    }
}
