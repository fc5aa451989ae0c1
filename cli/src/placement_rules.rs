//! Rules of placement as an operator writes them and as a backup remembers them.

use std::path::Path;

use proto::admin::{PlacementRule, PlacementStatusReply};
use serde::{Deserialize, Serialize};

use crate::client::CommandError;

/// A file of rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RulesFile {
    /// The rules that these replace; without it, whatever is in force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<u64>,
    #[serde(default, rename = "rule")]
    pub(crate) rules: Vec<Rule>,
}

/// What holds for the repositories that a pattern matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    repositories: String,
    #[serde(default)]
    regions: Vec<String>,
    #[serde(default)]
    copies: u32,
    #[serde(default = "majority")]
    acknowledge: String,
}

fn majority() -> String {
    "majority".into()
}

impl RulesFile {
    /// The rules in force.
    pub(crate) fn of(status: PlacementStatusReply) -> RulesFile {
        // What holds without a rule cannot be set.
        let rules = status.rules.into_iter().filter(|rule| rule.id != 0);
        RulesFile {
            revision: Some(status.revision),
            rules: rules
                .map(|rule| Rule {
                    repositories: rule.repositories,
                    regions: rule.regions,
                    copies: rule.copies,
                    acknowledge: rule.acknowledge,
                })
                .collect(),
        }
    }

    pub(crate) fn read(path: &Path) -> Result<RulesFile, CommandError> {
        let unusable = |why: &dyn std::fmt::Display| {
            let why = why.to_string();
            let lines: Vec<&str> = why.lines().map(str::trim).collect();
            CommandError::Usage(format!(
                "{}: {}",
                path.display(),
                lines.join(" ").trim_end()
            ))
        };
        let text = std::fs::read(path).and_then(|bytes| input::text(&bytes));
        let text = text.map_err(|error| unusable(&error))?;
        let checked = input::Limits::SMALL.check_toml(&text);
        checked.map_err(|error| unusable(&error))?;
        let file: RulesFile = toml::from_str(&text).map_err(|error| {
            let before = error
                .span()
                .and_then(|span| text.get(..span.start))
                .unwrap_or_default();
            unusable(&format!(
                "line {}: {}",
                before.split('\n').count(),
                error.message()
            ))
        })?;
        match file.rules.iter().find_map(Rule::empty_key) {
            Some(key) => Err(unusable(&format!("{key} has an empty value"))),
            None => Ok(file),
        }
    }

    /// The file, as [`RulesFile::read`] takes it.
    pub(crate) fn to_toml(&self) -> Result<String, CommandError> {
        toml::to_string(self).map_err(|error| CommandError::Refused(error.to_string()))
    }
}

impl Rule {
    /// The pattern and its regions, if its blobs may not be in `region`.
    pub(crate) fn excluding(&self, region: &str) -> Option<String> {
        let is_allowed = self.regions.is_empty() || self.regions.iter().any(|one| one == region);
        (!is_allowed).then(|| format!("{} ({})", self.repositories, self.regions.join(", ")))
    }

    /// The node takes an empty value for the default, which is weaker than what an unset variable was meant to say.
    fn empty_key(&self) -> Option<&'static str> {
        if self.acknowledge.trim().is_empty() {
            Some("acknowledge")
        } else if self.regions.iter().any(|region| region.trim().is_empty()) {
            Some("regions")
        } else {
            None
        }
    }
}

impl From<Rule> for PlacementRule {
    fn from(rule: Rule) -> PlacementRule {
        PlacementRule {
            repositories: rule.repositories,
            regions: rule.regions,
            copies: rule.copies,
            acknowledge: rule.acknowledge,
            ..PlacementRule::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_value_is_not_taken_for_the_default() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rules.toml");
        for (line, is_read) in [
            ("regions = []", true),
            ("regions = ['']", false),
            ("acknowledge = ''", false),
        ] {
            std::fs::write(&path, format!("[[rule]]\nrepositories = '*'\n{line}")).unwrap();
            assert_eq!(RulesFile::read(&path).is_ok(), is_read, "{line}");
        }
    }

    #[test]
    fn an_error_names_its_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rules.toml");
        for line in ["acknowledge = \u{201c}all\u{201d}", "copies = '1'"] {
            std::fs::write(&path, format!("[[rule]]\r\nrepositories = '*'\r\n{line}")).unwrap();
            let error = RulesFile::read(&path).err().unwrap().to_string();
            assert!(error.contains("rules.toml: line 3: "), "{error}");
        }
    }

    #[test]
    fn rules_are_read_and_written_alike() {
        let text = "revision = 7\n\n[[rule]]\nrepositories = \"eu/*\"\nregions = [\"eu\"]\ncopies = 2\n\
                    acknowledge = \"all\"\n";
        let file: RulesFile = toml::from_str(text).unwrap();
        assert_eq!(file.to_toml().unwrap(), text);
        let short: RulesFile = toml::from_str("[[rule]]\nrepositories = \"*\"").unwrap();
        assert_eq!(
            (short.revision, short.rules[0].acknowledge.as_str()),
            (None, "majority")
        );
        assert!(toml::from_str::<RulesFile>("[[rule]]\nrepository = \"*\"").is_err());
    }
}
