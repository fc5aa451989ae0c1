//! The mutants, their plans and the oracles fit together.
#![cfg(feature = "enabled")]

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;

fn read(path: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).with_context(|| path.display().to_string())
}

#[test]
fn every_mutant_has_a_plan_and_every_safety_rule_has_a_mutant() -> Result<()> {
    let mut broken = BTreeSet::new();
    for (name, _) in simulation::mutants::ALL {
        let stored: Value = serde_json::from_str(&read(&format!("mutants/{name}.json"))?)?;
        assert_eq!(stored["plan"]["mutant"], name);
        broken.insert(stored["symptom"]["rule"].as_str().context(name)?.to_owned());
    }
    let source = read("src/report.rs")?;
    let rules = Vec::from_iter(source.split('"').filter(|text| text.starts_with("safety/")));
    assert!(!rules.is_empty());
    for rule in rules {
        assert!(broken.contains(rule), "no mutant breaks {rule}");
    }
    Ok(())
}

#[test]
fn only_the_code_that_starts_a_run_knows_of_mutants() -> Result<()> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut knowing = BTreeSet::new();
    for directory in [source.join("oracles"), source.join("network"), source] {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            if entry.path().is_file()
                && std::fs::read_to_string(entry.path())?
                    .to_lowercase()
                    .contains("mutant")
            {
                knowing.insert(entry.file_name().display().to_string());
            }
        }
    }
    assert_eq!(
        Vec::from_iter(knowing),
        ["generate.rs", "lib.rs", "mutants.rs", "plan.rs", "run.rs"]
    );
    Ok(())
}
