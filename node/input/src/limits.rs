//! Limits on the size and nesting of JSON, TOML and YAML documents.

use serde::de::DeserializeOwned;

/// The limits for one document. Limiting the document's length is not enough, because a parser allocates memory for
/// every value, however short the value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of the document. It also limits the total length of its strings after YAML aliases are
    /// expanded.
    pub bytes: usize,
    /// The maximum nesting depth of lists and tables.
    pub depth: usize,
    /// The maximum length of one key.
    pub key_bytes: usize,
    /// The maximum total number of scalars, lists and tables.
    pub values: usize,
    /// The maximum number of tables. Tables have their own limit because each table takes about a kilobyte of memory.
    pub tables: usize,
}

/// The reason why a document was refused.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The document exceeds [`Limits::bytes`].
    #[error("the document is larger than {0} bytes")]
    TooLarge(usize),
    /// The document exceeds [`Limits::depth`].
    #[error("the document is nested deeper than {0} levels")]
    TooDeep(usize),
    /// A key exceeds [`Limits::key_bytes`].
    #[error("a key is longer than {0} bytes")]
    KeyTooLong(usize),
    /// The document exceeds [`Limits::values`].
    #[error("the document has more than {0} values")]
    TooManyValues(usize),
    /// The document exceeds [`Limits::tables`].
    #[error("the document has more than {0} tables")]
    TooManyTables(usize),
    /// The document exceeds no limit, but is not valid JSON of the expected type.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

impl Limits {
    /// The limits for small documents: configuration files, signatures and short responses from other servers.
    pub const SMALL: Limits = Limits {
        bytes: 1 << 20,
        depth: 32,
        key_bytes: 1024,
        values: 50_000,
        tables: 5_000,
    };

    /// Checks a JSON document against the limits, and then parses it.
    pub fn json<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, InputError> {
        self.check_json(bytes)?;
        Ok(serde_json::from_slice(bytes)?)
    }

    /// Checks a JSON document against the limits without building it. Syntax errors are ignored, because the caller's
    /// parser reports them.
    pub fn check_json(&self, bytes: &[u8]) -> Result<(), InputError> {
        self.check_length(bytes.len())?;
        self.measure(&mut serde_json::Deserializer::from_slice(bytes))
    }

    pub(crate) fn check_length(&self, bytes: usize) -> Result<(), InputError> {
        at_most(bytes, self.bytes, InputError::TooLarge)
    }
}

pub(crate) fn at_most(
    count: usize,
    limit: usize,
    exceeded: fn(usize) -> InputError,
) -> Result<(), InputError> {
    if count <= limit {
        Ok(())
    } else {
        Err(exceeded(limit))
    }
}
