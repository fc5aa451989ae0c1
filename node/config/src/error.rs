//! The error of a configuration that is refused.

use std::path::PathBuf;

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    Unreadable {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The file is not what is expected; the message names line and column.
    #[error("{}: {message}", path.display())]
    Syntax {
        /// Which file.
        path: PathBuf,
        /// Where and what.
        message: String,
    },
    /// An environment variable or flag does not fit.
    #[error("{origin}: {message}")]
    Override {
        /// The variable or flag.
        origin: String,
        /// What is wrong.
        message: String,
    },
    /// A value is out of bounds or contradicts another.
    #[error("{section}.{key}: {message}")]
    Invalid {
        /// Section.
        section: &'static str,
        /// Key.
        key: &'static str,
        /// What is wrong and what would be right.
        message: String,
    },
}

pub(super) fn invalid<T>(
    section: &'static str,
    key: &'static str,
    message: impl Into<String>,
) -> Result<T, ConfigError> {
    Err(ConfigError::Invalid {
        section,
        key,
        message: message.into(),
    })
}
