//! Refuses a policy document that a node of version 0.6.0 would accept with another meaning.

use input::Limits;
use proto::admin::ApplyRequest;
use serde_json::Value;

use crate::client::{self, CommandError, Endpoints};

/// These limits admit every document that a node accepts.
const LIMITS: Limits = Limits {
    bytes: 2 << 20,
    values: 500_000,
    tables: 50_000,
    ..Limits::SMALL
};

/// Fails if the request has `pulled_within = "0"` and the cluster is below feature level 8. A node of version 0.6.0
/// would store the rule without that option.
pub(super) async fn check(
    endpoints: &Endpoints,
    request: &ApplyRequest,
) -> Result<(), CommandError> {
    let mut texts = request
        .files
        .iter()
        .map(|file| &file.text)
        .chain([&request.document]);
    if texts.any(|text| ignores_pulls(text)) && client::feature_level(endpoints).await? < 8 {
        return Err(CommandError::Refused(
            "pulled_within = 0 needs feature level 8; upgrade every node, and finalize the upgrade if it is held".to_owned(),
        ));
    }
    Ok(())
}

/// Returns false for a document that cannot be parsed, because the node explains that error.
fn ignores_pulls(document: &str) -> bool {
    let as_toml = || {
        LIMITS.check_toml(document).ok()?;
        toml::from_str(document).ok()
    };
    let document: Value = serde_json::from_str(document)
        .ok()
        .or_else(as_toml)
        .unwrap_or_default();
    let mut rules = document["retention"].as_array().into_iter().flatten();
    rules.any(|rule| match &rule["pulled_within"] {
        Value::String(text) => input::duration(text).is_ok_and(|period| period.is_zero()),
        other => *other == 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_period_of_zero_needs_the_new_level() {
        for (value, expected) in [
            ("\"0\"", true),
            ("\"0d\"", true),
            ("0", true),
            ("\"7d\"", false),
        ] {
            let toml = format!("[[retention]]\n[[retention]]\npulled_within = {value}");
            let json = format!("{{\"retention\": [{{\"pulled_within\": {value}}}]}}");
            assert_eq!(
                [ignores_pulls(&toml), ignores_pulls(&json)],
                [expected; 2],
                "{value}"
            );
        }
        assert!(!ignores_pulls("") && !ignores_pulls("[[") && !ignores_pulls("[0]"));
    }
}
