//! Plans in files: known faults, planted ones, and whatever a search printed.

use std::io::Read as _;
use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;
use simulation::plan::Plan;
use simulation::report::Symptom;

const FILE_MAX_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Stored {
    /// That of its file.
    #[serde(skip)]
    pub(crate) name: String,
    /// The fault in a sentence.
    #[serde(default)]
    pub(crate) about: String,
    /// The issue that will mend it.
    pub(crate) issue: Option<u32>,
    /// Without one, the plan must pass.
    pub(crate) symptom: Option<Symptom>,
    pub(crate) plan: Plan,
}

impl Stored {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Stored> {
        let read = || {
            let mut text = String::new();
            std::fs::File::open(path)?
                .take(FILE_MAX_BYTES)
                .read_to_string(&mut text)?;
            let mut stored: Stored = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
            stored.plan.check()?;
            stored.name = path.file_stem().unwrap_or_default().display().to_string();
            anyhow::Ok(stored)
        };
        read().with_context(|| path.display().to_string())
    }

    /// The faults that wait for their issue, by name.
    pub(crate) fn known() -> anyhow::Result<Vec<Stored>> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("known");
        let mut known = Vec::new();
        // Git keeps no empty directory.
        for entry in std::fs::read_dir(directory).into_iter().flatten() {
            let stored = Stored::read(&entry?.path())?;
            anyhow::ensure!(
                stored.issue.is_some() && stored.symptom.is_some(),
                "{} needs an issue and a symptom",
                stored.name
            );
            known.push(stored);
        }
        known.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(known)
    }
}

/// The text of a file that [`Stored::read`] takes.
pub(crate) fn text(symptom: &Symptom, plan: &Plan) -> anyhow::Result<String> {
    let plan = plan.to_text()?.replace('\n', "\n  ");
    Ok(format!(
        "{{\n  \"symptom\": {},\n  \"plan\": {plan}\n}}\n",
        serde_json::to_string(symptom)?
    ))
}
