//! Completes a command's entry with the stored values of the options that the command was not given.

use metadata::resource;
use serde_json::Value;

use super::fields::Fields;
use super::{Described, Target, diff, entry_of};
use crate::Result;

/// Returns true for the values that a command sends for an option that it was not given.
fn is_blank(value: &Value) -> bool {
    value.is_null()
        || *value == ""
        || *value == false
        || value.as_array().is_some_and(Vec::is_empty)
}

/// Adds the kept options to `fields`. Returns a note that names them, if there are any.
pub(super) fn complete<K: Described>(
    target: Target<'_>,
    fields: &mut Fields,
) -> Result<Option<String>> {
    if K::OPTIONS.is_empty() || !target.review.is_command() {
        return Ok(None);
    }
    let is_option = |key: &str| K::OPTIONS.contains(&key);
    fields
        .0
        .retain(|key, value| !is_option(key) || !is_blank(value));
    // The caller reports an invalid entry when it reads the whole entry.
    let Ok(name) = K::name_of(&mut Fields(fields.0.clone())) else {
        return Ok(None);
    };
    let stored = resource::get::<K>(target.view, &name)?;
    let Some(stored) = stored.filter(|stored| target.authority.manages::<K>(stored)) else {
        return Ok(None);
    };
    let (entry, mut kept) = (entry_of::<K>(&name, &stored.body), Vec::new());
    for key in K::OPTIONS {
        if target.review.keeps(key) && !fields.0.contains_key(*key) && !is_blank(&entry[key]) {
            fields.0.insert((*key).to_owned(), entry[key].clone());
            kept.push(*key);
        }
    }
    let text = format!("keeps its earlier settings for {}", kept.join(", "));
    Ok((!kept.is_empty()).then(|| diff::about::<K>(&name, &text)))
}
