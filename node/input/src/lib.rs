//! Handles untrusted text: checks its size before it is parsed, and escapes it before it is printed.
//!
//! A release build aborts on a panic or a stack overflow, so input is checked before it reaches a library that could
//! crash on it.
//!
//! This crate must not depend on tasks, clocks or cluster logic.

pub mod cloud;
mod duration;
mod host;
mod limits;
mod measure;
mod members;
mod moment;
pub mod peers;
mod plural;
mod print;
mod rate;
mod scrub;
mod shell;
mod text;
mod toml;

pub use duration::{
    DurationError, doubtful_minutes, duration, duration_in_words, duration_note, period,
    show_duration,
};
pub use host::is_loopback;
pub use limits::{InputError, Limits};
pub use members::{Members, members};
pub use moment::{end_of, moment};
pub use plural::{counted, plural};
pub use print::{printable, printable_lines, without_password};
pub use rate::bytes_per_second;
pub use scrub::{scrubbed, without_logins};
pub use shell::shell_word;
pub use text::{Chars, lossy_text, text};
