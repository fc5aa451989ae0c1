//! Decodes an input file as a stream, and separates lines that are plain image names from the YAML around them.

use std::collections::{BTreeSet, VecDeque};
use std::io::{BufReader, Bytes, Read};
use std::iter::Peekable;

use oci::ImageName;

/// The maximum size of an input file. It is large because the YAML of `kubectl get pods -A` has about 10 kB for each
/// pod.
const MAX_BYTES: u64 = 256 << 20;
/// The number of characters read ahead to decide whether a line is an image name. No image name is this long.
const LOOKAHEAD_CHARS: usize = 1024;

/// Decodes UTF-8, or the UTF-16LE that PowerShell writes when output is redirected to a file.
struct Decoder<R> {
    bytes: Bytes<BufReader<R>>,
    read_bytes: u64,
    is_utf16: bool,
}

const UNDECODABLE: &str = "the input is not UTF-8 text";

impl<R: Read> Decoder<R> {
    fn byte(&mut self) -> Result<Option<u8>, String> {
        self.read_bytes += 1;
        match self
            .bytes
            .next()
            .transpose()
            .map_err(|error| error.to_string())?
        {
            Some(_) if self.read_bytes > MAX_BYTES => {
                Err(format!("the input is larger than {MAX_BYTES} bytes"))
            }
            byte => Ok(byte),
        }
    }

    fn more(&mut self) -> Result<u8, String> {
        self.byte()?.ok_or_else(|| UNDECODABLE.to_owned())
    }

    fn char(&mut self, first: u8) -> Result<char, String> {
        let decoded = if self.is_utf16 {
            let mut units = vec![u16::from_le_bytes([first, self.more()?])];
            if (0xd800..0xdc00).contains(&units[0]) {
                units.push(u16::from_le_bytes([self.more()?, self.more()?]));
            }
            char::decode_utf16(units).next().and_then(Result::ok)
        } else if first.is_ascii() {
            Some(char::from(first))
        } else if self.read_bytes == 1 && first == 0xff {
            self.is_utf16 = self.more()? == 0xfe;
            self.is_utf16.then_some('\u{feff}')
        } else {
            let mut bytes = vec![first];
            for _ in 1..first.leading_ones().min(4) {
                bytes.push(self.more()?);
            }
            str::from_utf8(&bytes)
                .ok()
                .and_then(|text| text.chars().next())
        };
        // Reject NUL, because the YAML parser would treat it as the end of the input.
        decoded
            .filter(|decoded| *decoded != '\0')
            .ok_or_else(|| UNDECODABLE.to_owned())
    }
}

impl<R: Read> Iterator for Decoder<R> {
    type Item = Result<char, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let first = self.byte().transpose()?;
        Some(first.and_then(|first| self.char(first)))
    }
}

/// The format of the current document. Its first line decides the format, so that a typo later in a plain list is
/// reported as an invalid image name and not as invalid YAML.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Unknown,
    List,
    /// Block-style YAML. A plain list of images may follow it without a `---` separator.
    Block,
    /// JSON or flow-style YAML. Its lines may be unindented, so they are never treated as plain image names.
    Flow,
}

/// An iterator over the input's characters, for the YAML parser. Lines that are plain image names are collected
/// separately and replaced by empty lines, which preserves line numbers.
pub(super) struct Text<R: Read> {
    chars: Peekable<Decoder<R>>,
    ahead: VecDeque<char>,
    is_within_line: bool,
    line: usize,
    form: Form,
    images: BTreeSet<String>,
    error: Option<String>,
}

fn content(line: &str) -> &str {
    let comment = line
        .match_indices('#')
        .find(|(at, _)| *at == 0 || line[..*at].ends_with(char::is_whitespace));
    line[..comment.map_or(line.len(), |(at, _)| at)].trim()
}

fn form_of(first: &str) -> Form {
    if first.starts_with(['{', '[']) {
        Form::Flow
    } else if first.starts_with(['%', '-', '?']) || first.ends_with(':') || first.contains(": ") {
        Form::Block
    } else {
        Form::List
    }
}

impl<R: Read> Text<R> {
    pub(super) fn new(input: R) -> Text<R> {
        let decoder = Decoder {
            bytes: BufReader::new(input).bytes(),
            read_bytes: 0,
            is_utf16: false,
        };
        Text {
            chars: decoder.peekable(),
            ahead: VecDeque::new(),
            is_within_line: false,
            line: 0,
            form: Form::Unknown,
            images: BTreeSet::new(),
            error: None,
        }
    }

    /// Returns the images found on plain list lines, or the error that stopped the reading.
    pub(super) fn finish(self) -> Result<BTreeSet<String>, String> {
        self.error.map_or(Ok(self.images), Err)
    }

    /// Returns the next character, converting CR and CRLF to a single LF.
    fn char(&mut self) -> Result<Option<char>, String> {
        let next = self.chars.next().transpose()?;
        if next == Some('\r') {
            self.chars.next_if_eq(&Ok('\n'));
            return Ok(Some('\n'));
        }
        Ok(next)
    }

    /// Buffers the start of the next line. If the line is a plain image name, records the image and hides the line from
    /// the YAML parser.
    fn start_line(&mut self) -> Result<(), String> {
        self.line += 1;
        while self.ahead.len() < LOOKAHEAD_CHARS && self.ahead.back() != Some(&'\n') {
            match self.char()? {
                // Skip a byte order mark at the start of any line, because the input may be several files joined with
                // `cat`.
                Some('\u{feff}') if self.ahead.is_empty() => {}
                Some(next) => self.ahead.push_back(next),
                None => break,
            }
        }
        self.is_within_line =
            self.ahead.len() == LOOKAHEAD_CHARS && self.ahead.back() != Some(&'\n');
        if self.form == Form::Flow && self.ahead.front() != Some(&'-')
            || self.form == Form::Block && self.ahead.front() == Some(&' ')
        {
            return Ok(());
        }
        let line = String::from_iter(&self.ahead);
        if let Some(image) = self
            .listed(&line)
            .map_err(|problem| format!("line {}: {problem}", self.line))?
        {
            self.images.insert(image.to_string());
            self.ahead.retain(|one| *one == '\n');
            while std::mem::take(&mut self.is_within_line) {
                self.is_within_line = self.char()?.is_some_and(|next| next != '\n');
                self.ahead.extend((!self.is_within_line).then_some('\n'));
            }
        }
        super::check_count(self.images.len())
    }

    fn listed(&mut self, line: &str) -> Result<Option<ImageName>, String> {
        let text = content(line);
        if line.starts_with("---") || text == "..." {
            let rest = text.trim_start_matches(['-', '.']).trim();
            self.form = match form_of(rest) {
                _ if rest.is_empty() => Form::Unknown,
                Form::Flow => Form::Flow,
                _ => Form::Block,
            };
            return Ok(None);
        } else if text.is_empty() {
            return Ok(None);
        } else if self.form == Form::Unknown {
            self.form = form_of(text);
        }
        let is_word = line.starts_with(|first: char| first.is_ascii_alphanumeric())
            && !text.contains(char::is_whitespace)
            && !text.ends_with(':');
        match self.form {
            Form::List => ImageName::parse(text)
                .map(Some)
                .map_err(|error| error.to_string()),
            // Require a tag or digest, and do not quote the line in the error, because it may be part of a Secret that
            // has lost its indentation.
            Form::Block if is_word => {
                let image = ImageName::parse(text)
                    .ok()
                    .filter(|_| text.contains([':', '@']));
                image
                    .map(Some)
                    .ok_or_else(|| "this line is neither YAML nor an image with a tag".to_owned())
            }
            _ => Ok(None),
        }
    }

    fn try_next(&mut self) -> Result<Option<char>, String> {
        if self.ahead.is_empty() && self.is_within_line {
            let next = self.char()?;
            self.is_within_line = next != Some('\n');
            return Ok(next);
        } else if self.ahead.is_empty() {
            self.start_line()?;
        }
        Ok(self.ahead.pop_front())
    }
}

impl<R: Read> Iterator for Text<R> {
    type Item = char;

    fn next(&mut self) -> Option<char> {
        if self.error.is_some() {
            return None;
        }
        self.try_next().unwrap_or_else(|error| {
            self.error = Some(error);
            None
        })
    }
}
