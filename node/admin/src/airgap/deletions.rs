//! Adds to an import's verdict what `--prune` deletes, and what it spares.

use metadata::keep::{Reason, Reasons};
use metadata::view::MetadataView;
use oci::{Reference, RepositoryName};

use super::prune::{PrunePlan, Pruning};
use super::sparing::Selector;
use super::verdict::{Job, Verdict, WARNINGS_MAX};
use crate::Result;

impl Job {
    /// Cancels the deletion of tags that an image set, another import or a sync rule still selects. Returns those tags
    /// with the reasons.
    fn spare_tags(
        &self,
        view: &dyn MetadataView,
        selector: &Selector<'_>,
        verdict: &mut Verdict,
    ) -> Result<Vec<(RepositoryName, Reference, String)>> {
        let (mut spared, mut moved) = (Vec::new(), Vec::new());
        for change in std::mem::take(&mut verdict.tags) {
            let (name, tag) = (&change.repository, &change.tag);
            let reference = Reference::Tag(tag.clone());
            let reasons = Reasons::of(view, name)?.except_set(self.set_name());
            let set = reasons.sets_naming(&reference)?.into_iter().next();
            if change.is_applied && change.wanted.is_none() && verdict.signer.is_some() {
                let reason = match &set {
                    Some(set) => Some(format!("the tag is {set}")),
                    None => selector.other(name, reference.clone())?,
                };
                if let Some(reason) = reason {
                    spared.push((change.repository, reference, reason));
                    continue;
                }
            }
            if let Some(Reason::Set { name: set, .. }) =
                set.filter(|_| change.is_applied && change.current.is_some())
            {
                moved.push(format!(
                    "this changes {name}:{tag}, which the image set {set} names"
                ));
            }
            verdict.tags.push(change);
        }
        verdict
            .warnings
            .extend(moved.into_iter().take(WARNINGS_MAX));
        Ok(spared)
    }

    pub(super) fn plan_pruning(
        &self,
        view: &dyn MetadataView,
        verdict: &mut Verdict,
    ) -> Result<()> {
        let selector = Selector::new(view, verdict.subject(), self.set_name())?;
        let mut spared = self.spare_tags(view, &selector, verdict)?;
        let Pruning {
            doomed,
            kept,
            spared: manifests,
        } = self.pruned(view, verdict)?;
        spared.extend(manifests);
        for (name, reference, reason) in spared.iter().take(WARNINGS_MAX) {
            let separator = if reference.tag().is_some() { ':' } else { '@' };
            verdict.warnings.push(format!(
                "{name}{separator}{reference} is not pruned, because {reason}"
            ));
        }
        let incomplete = self.inventory.incomplete.iter().filter(|_| self.prune);
        verdict.warnings.extend(incomplete.take(WARNINGS_MAX).map(|name| format!("nothing is pruned in {name}, because the source left out blocked images of that repository")));
        if verdict.signer.is_some() {
            verdict.selections = selector.confirm(&self.inventory, &self.map, &verdict.tags)?;
            for (name, reference, _) in &spared {
                verdict
                    .selections
                    .extend(selector.spare(name, reference, &kept, &verdict.tags)?);
            }
        }
        // Do not delete the cosign signature tags of an image that is kept.
        verdict.tags.retain(|change| {
            change.wanted.is_some()
                || airgap::attached_to(&change.tag)
                    .is_none_or(|subject| !kept.contains(&(change.repository.clone(), subject)))
        });
        verdict.pruned = doomed;
        Ok(())
    }

    pub(super) fn pruned(&self, view: &dyn MetadataView, verdict: &Verdict) -> Result<Pruning> {
        if !self.prune || verdict.signer.is_none() {
            return Ok(Pruning::default());
        }
        let plan = PrunePlan {
            view,
            inventory: &self.inventory,
            subject: &verdict.subject(),
            tags: &verdict.tags,
            set: self.set.as_ref(),
            selector: &Selector::new(view, verdict.subject(), self.set_name())?,
        };
        plan.manifests(&self.map, &verdict.covered)
    }
}
