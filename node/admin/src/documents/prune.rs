//! Deletes the resources that a document omits, for `apply --prune`.

use std::collections::BTreeSet;

use metadata::resource;
use metadata::view::MetadataView;

use super::described::{Described, Handling};
use super::parse::Lists;
use super::{CODECS, Changes, Target};
use crate::Result;
use crate::teams::Authority;

/// Plans the deletion of resources that the document omits, if pruning was requested. Returns how many of the omitted
/// resources are kept, and how many are deleted.
pub(super) fn prune<K: Described>(
    target: Target<'_>,
    named: &BTreeSet<String>,
    changes: &mut Changes,
) -> Result<(usize, usize)> {
    let Target {
        view,
        authority,
        prunes,
        ..
    } = target;
    let (mut pruned, mut spared, mut staying) = (0, 0, Vec::new());
    let others = resource::select::<K, _>(view, None, usize::MAX, |stored| {
        (!named.contains(&stored.name)).then_some(stored)
    })?;
    for other in others
        .iter()
        .filter(|other| prunes && authority.manages::<K>(other) && !K::is_imported(&other.body))
    {
        match (K::HANDLING, authority.has_made::<K>(other)) {
            (Handling::ApplyAndRemove, true) => {
                pruned += 1;
                changes.note::<K>(&other.name, "delete");
                changes.command.deletes.push(resource::delete_command::<K>(
                    &other.name,
                    Some(other.revision),
                ));
            }
            (Handling::ApplyAndRemove, false) => spared += 1,
            (Handling::Apply, true) => staying.push(other.name.as_str()),
            _ => {}
        }
    }
    changes.hint(staying.iter().map(|name| {
        format!(
            "the {0} {name} is not in the file, and stays; `clusterctl {0} remove` removes it",
            K::NAME
        )
    }));
    let side = if authority.is_admin() {
        "owners"
    } else {
        "administrators"
    };
    changes.notes.extend((spared > 0).then(|| {
        format!(
            "resources of the kind {} that {side} created are not pruned ({spared} kept)",
            K::NAME
        )
    }));
    // Rules created by owners do not count towards the administrators' resource limit.
    let counted = others
        .iter()
        .filter(|other| !(authority.is_admin() && K::is_by_owner(&other.body)));
    Ok((counted.count() - pruned, pruned))
}

/// Returns true if `--prune` would delete at least one resource of this kind when the caller's document has an empty list
/// for the kind.
pub(super) fn has_prunable<K: Described>(
    view: &dyn MetadataView,
    authority: &Authority,
) -> Result<bool> {
    if K::HANDLING != Handling::ApplyAndRemove || !(authority.is_admin() || K::OWNER_MAX > 0) {
        return Ok(false);
    }
    let first = resource::select::<K, _>(view, None, 1, |stored| {
        authority.has_made::<K>(&stored).then_some(())
    })?;
    Ok(!first.is_empty())
}

/// Returns a note about the kinds that `--prune` skips because the document does not mention them. A user who deletes the
/// last entry of a kind from a file would otherwise assume that the resource was pruned.
pub(super) fn uncompared(
    view: &dyn MetadataView,
    authority: &Authority,
    lists: &Lists,
) -> Result<Option<String>> {
    let mut kinds = Vec::new();
    for codec in &CODECS {
        let is_named = lists
            .keys()
            .any(|kind| kind.eq_ignore_ascii_case(codec.kind));
        if !is_named && (codec.has_prunable)(view, authority)? {
            kinds.push(codec.kind);
        }
    }
    Ok(kinds.first().map(|first| {
        format!(
            "the file does not mention these kinds, so their entries were not compared or pruned: {}. To prune all \
             entries of a kind, add a line such as `{first} = []` at the top of the file",
            kinds.join(", ")
        )
    }))
}
