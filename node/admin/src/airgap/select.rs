//! The content of one repository that an export selects.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Selection, SetImage};
use metadata::query::{self, Attachments, Closure};
use metadata::record::{ManifestRecord, ReferencesRecord};
use metadata::view::MetadataView;
use oci::{Digest, Platforms, RepositoryName, Tag};
use policy::block::Blocked;

use crate::Result;

#[derive(Default)]
pub(super) struct Selected {
    pub(super) tags: BTreeMap<Tag, Digest>,
    /// The digests of the selected manifests, with children before their indexes.
    pub(super) order: Vec<Digest>,
    /// The selected manifests with their metadata records, cached so that each is read only once.
    pub(super) manifests: BTreeMap<Digest, (ManifestRecord, ReferencesRecord)>,
    /// The number of selected child manifests that this cluster does not have.
    pub(super) absent: usize,
    pub(super) left_out: BTreeSet<Digest>,
    /// The selected images that are left out, because a block refuses them.
    pub(super) blocked: Vec<String>,
}

/// Returns the selected tags of a repository with their manifests, child manifests, referrers and cosign tags.
pub(super) fn select(
    view: &dyn MetadataView,
    name: &RepositoryName,
    selection: &Selection,
    platforms: &Platforms,
    left_out_before: &BTreeSet<Digest>,
    blocks: &Blocked,
) -> Result<Selected> {
    let mut tags = query::tags_with_prefix(view, name, "")?;
    tags.retain(|(tag, _)| selection.has_tag(tag));
    let (mut roots, attachments) = if selection.tags.is_empty() {
        (
            query::manifest_digests(view, name, None)?,
            Attachments::None,
        )
    } else {
        (
            tags.iter().map(|(_, digest)| *digest).collect(),
            Attachments::ALL,
        )
    };
    let mut refused = BTreeSet::new();
    for digest in &roots {
        refused.extend(blocks.refusal(view, name, name, *digest)?.map(|_| *digest));
    }
    roots.retain(|digest| !refused.contains(digest));
    let tagged = tags.extract_if(.., |(_, digest)| refused.contains(digest));
    let mut blocked = Vec::from_iter(tagged.map(|(tag, _)| format!("{name}:{tag}")));
    if blocked.is_empty() {
        blocked.extend(refused.iter().map(|digest| format!("{name}@{digest}")));
    }
    let mut closure = query::closure_for(
        view,
        name,
        roots.iter().copied(),
        attachments,
        platforms,
        usize::MAX,
    )?;
    closure
        .left_out
        .extend(left_out_before.iter().filter(|_| !platforms.is_all()));
    let mut others = BTreeSet::new();
    if !closure.left_out.is_empty() {
        // `roots` may include the manifests and signatures of unselected platforms. Remove them, unless a tag or
        // another index needs them.
        let behind = query::closure(
            view,
            name,
            std::mem::take(&mut closure).left_out,
            Attachments::ALL,
            usize::MAX,
        )?;
        others.extend(behind.manifests.into_iter().map(|(digest, ..)| digest));
        tags.retain(|(tag, _)| {
            airgap::attached_to(tag).is_none_or(|subject| !others.contains(&subject))
        });
        roots.retain(|digest| !others.contains(digest));
        roots.extend(tags.iter().map(|(_, digest)| digest));
        closure = query::closure_for(view, name, roots, Attachments::ALL, platforms, usize::MAX)?;
    }
    Ok(Selected {
        blocked,
        ..Selected::of(tags, closure, others)
    })
}

/// Selects the images of an image set that are in this repository. Each tag is exported with the digest that the set
/// resolved it to.
pub(super) fn select_images(
    view: &dyn MetadataView,
    name: &RepositoryName,
    images: &[&SetImage],
    platforms: &Platforms,
) -> Result<Selected> {
    let roots = images.iter().map(|image| image.digest);
    let closure = query::closure_for(view, name, roots, Attachments::ALL, platforms, usize::MAX)?;
    let tags = images
        .iter()
        .filter_map(|image| Some((image.tag.clone()?, image.digest)));
    Ok(Selected::of(tags.collect(), closure, BTreeSet::new()))
}

impl Selected {
    fn of(tags: Vec<(Tag, Digest)>, closure: Closure, others: BTreeSet<Digest>) -> Selected {
        let Closure {
            manifests,
            tags: attached,
            absent,
            ..
        } = closure;
        let mut selected = Selected {
            tags: tags.into_iter().chain(attached).collect(),
            absent: absent.len(),
            left_out: others,
            ..Selected::default()
        };
        for (digest, record, references) in manifests {
            selected.order.push(digest);
            selected.left_out.remove(&digest);
            selected.manifests.insert(digest, (record, references));
        }
        selected
    }
}
