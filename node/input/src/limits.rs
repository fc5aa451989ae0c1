//! Bounds on the shape of a document.

use serde::de::DeserializeOwned;

/// Upper bounds for one document. Parsers need memory for each value, however short its text is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Its length, and that of its strings once aliases are expanded.
    pub bytes: usize,
    /// Lists and tables within each other.
    pub depth: usize,
    /// The length of one key.
    pub key_bytes: usize,
    /// Scalars, lists and tables.
    pub values: usize,
    /// Tables alone: each allocates about a kilobyte.
    pub tables: usize,
}

/// Why a document is refused.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// [`Limits::bytes`].
    #[error("the document is larger than {0} bytes")]
    TooLarge(usize),
    /// [`Limits::depth`].
    #[error("the document is nested deeper than {0} levels")]
    TooDeep(usize),
    /// [`Limits::key_bytes`].
    #[error("a key is longer than {0} bytes")]
    KeyTooLong(usize),
    /// [`Limits::values`].
    #[error("the document has more than {0} values")]
    TooManyValues(usize),
    /// [`Limits::tables`].
    #[error("the document has more than {0} tables")]
    TooManyTables(usize),
    /// It is within the limits, and malformed.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

impl Limits {
    /// For configuration files, signatures and the short replies of other servers.
    pub const SMALL: Limits = Limits {
        bytes: 1 << 20,
        depth: 32,
        key_bytes: 1024,
        values: 50_000,
        tables: 5_000,
    };

    /// Parses JSON that is within the limits.
    pub fn json<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, InputError> {
        self.check_json(bytes)?;
        Ok(serde_json::from_slice(bytes)?)
    }

    /// For JSON that something else parses. Syntax errors are left to that parser.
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
