//! Keeps push rules from sending blocked images, and repositories that a placement rule confines to some regions.

use metadata::pattern::RepositoryPattern;
use metadata::placement::Topology;
use metadata::view::{MetadataView, ViewError};
use metadata::{difference, query, resource};
use oci::{Reference, RepositoryName};
use proto::resource::SyncRule;

use super::Rules;
use super::worker::Worker;
use registry::content::Result;

type Read<T> = std::result::Result<T, ViewError>;

/// Returns the reason why the rule must not send the repository, if there is one.
pub(super) fn confinement(
    topology: &Topology,
    rule: &SyncRule,
    name: &RepositoryName,
) -> Option<String> {
    let regions = &topology.terms(topology.rule_of(name))?.regions;
    (rule.is_push && !rule.ignores_residency && !regions.is_empty()).then(|| {
        format!("a placement rule confines it to {}; narrow the rule's --repos, or add --ignore-residency", regions.join(", "))
    })
}

/// Returns a phrase that names the first repository which the rule covers but must not send.
pub fn confined(view: &dyn MetadataView, rule: &SyncRule) -> Read<Option<String>> {
    let topology = Topology::load(view)?;
    if !rule.is_push
        || topology
            .rules
            .rules
            .iter()
            .all(|one| one.terms.regions.is_empty())
    {
        return Ok(None);
    }
    let patterns = Vec::from_iter(
        rule.repositories
            .iter()
            .flat_map(|text| RepositoryPattern::parse(text)),
    );
    let names = query::matching_repositories(view, &patterns, None, usize::MAX)?;
    Ok(names.iter().find_map(|name| {
        Some(format!(
            "leaves out {name}, because {}",
            confinement(&topology, rule, name)?
        ))
    }))
}

/// Returns a health problem for each rule that leaves out a confined repository.
pub fn residency_problems(view: &dyn MetadataView) -> Read<Vec<String>> {
    let mut problems = Vec::new();
    for rule in resource::list::<Rules>(view, "", None, usize::MAX)? {
        problems.extend(
            confined(view, &rule.body)?.map(|phrase| format!("sync:{} {phrase}", rule.name)),
        );
    }
    Ok(problems)
}

impl Worker {
    /// Returns the reason why a block refuses an image of this cluster, if one does.
    pub(super) fn block_of(
        &self,
        name: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<String>> {
        self.local
            .look(|view| match difference::resolve(view, name, reference)? {
                Some(digest) => self.blocks.get(view)?.refusal(view, name, name, digest),
                None => Ok(None),
            })
    }
}
