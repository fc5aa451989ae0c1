//! Maintenance mode, in which the whole cluster is read-only.

pub use proto::resource::MaintenanceMode;

use crate::feature_level::MAINTENANCE_LEVEL;
use crate::resource::{self, Invalid, SINGLETON};
use crate::view::{MetadataView, ViewError};

const MESSAGE_MAX_CHARS: usize = 500;

crate::plain_kind! {
    /// Exists while maintenance mode is on.
    pub Maintenance(MaintenanceMode) = "maintenance",
    const FEATURE_LEVEL: u32 = MAINTENANCE_LEVEL;
    fn validate(_name: &str, mode: &MaintenanceMode) -> Result<(), Invalid> {
        let is_break = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
        let is_line = !mode.message.contains(is_break);
        if is_line && mode.message.chars().count() <= MESSAGE_MAX_CHARS {
            return Ok(());
        }
        Err(Invalid(format!(
            "the message must be one line of at most {MESSAGE_MAX_CHARS} characters, without control characters"
        )))
    }
    fn summary(mode: &MaintenanceMode) -> String {
        mode.message.clone()
    }
}

/// Returns the maintenance mode, if it is on.
pub fn get(view: &dyn MetadataView) -> Result<Option<MaintenanceMode>, ViewError> {
    Ok(resource::get::<Maintenance>(view, SINGLETON)?.map(|stored| stored.body))
}

/// Returns the sentence that clients, the web UI and `health` show, if maintenance mode is on.
pub fn notice(view: &dyn MetadataView) -> Result<Option<String>, ViewError> {
    Ok(get(view)?.map(|mode| {
        let separator = if mode.message.is_empty() { "" } else { ": " };
        format!(
            "the registry is read-only for maintenance{separator}{}",
            mode.message
        )
    }))
}
