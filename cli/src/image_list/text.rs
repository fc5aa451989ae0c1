//! Decodes an input file as a stream, and separates lines that are plain image names from the YAML around them.

use std::collections::{BTreeSet, VecDeque};
use std::io::{Read, Take};
use std::iter::Peekable;

use oci::ImageName;

/// The maximum size of an input file. It is large because the YAML of `kubectl get pods -A` has about 10 kB for each
/// pod.
const MAX_BYTES: u64 = 256 << 20;
/// The number of characters read ahead to decide whether a line is an image name. No image name is this long.
const LOOKAHEAD_CHARS: usize = 1024;

/// The characters of an input of at most [`MAX_BYTES`].
struct Decoder<R>(input::Chars<Take<R>>);

impl<R: Read> Iterator for Decoder<R> {
    type Item = Result<char, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.0.next();
        if self.0.reader().limit() == 0 {
            return Some(Err(format!("the input is larger than {MAX_BYTES} bytes")));
        }
        Some(match next? {
            // The YAML parser would treat NUL as the end of the input.
            Ok('\0') => Err("the input is not UTF-8 text".to_owned()),
            next => next.map_err(|error| error.to_string()),
        })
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
        let decoder = Decoder(input::Chars::new(input.take(MAX_BYTES + 1)));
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
