//! Reads and writes whole images, for background tasks and for copies between registries. [`Local`] is this registry,
//! and [`Source`] and [`Destination`] are what any registry offers.

mod age;
mod assumed;
mod error;
mod local;
mod store;

pub use age::{IMPORT_SUBJECT, TAG_TIME_HEADER, dated, known_age, last_change, unix_ms};
pub use assumed::Assumed;
pub use error::{ContentError, optional};
pub use local::Local;
pub use store::{ByteStream, Destination, Document, Source};

/// A result whose error type is [`ContentError`].
pub type Result<T> = std::result::Result<T, ContentError>;
