//! Decides whether a release copies a tag of signatures, attestations or SBOMs that its target repository has too.

use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{Descriptor, Digest, RepositoryName, Tag};

type Read<T> = Result<T, ViewError>;

/// Returns whether the source has entries under the tag that the target lacks, and whether the reverse is true. Returns
/// `None` if the target lacks the tag.
fn differences(
    view: &dyn MetadataView,
    names: [&RepositoryName; 2],
    tag: &Tag,
) -> Read<Option<(bool, bool)>> {
    let entries = |name| -> Read<Option<Vec<Descriptor>>> {
        let manifest = query::tag(view, name, tag)?
            .map(|record| query::parsed_manifest(view, name, &record.digest));
        Ok(manifest
            .transpose()?
            .flatten()
            .map(|manifest| manifest.layers().to_vec()))
    };
    let (source, target) = (entries(names[0])?.unwrap_or_default(), entries(names[1])?);
    let has_more =
        |one: &[Descriptor], other: &[Descriptor]| one.iter().any(|entry| !other.contains(entry));
    Ok(target.map(|target| (has_more(&source, &target), has_more(&target, &source))))
}

/// Returns true if copying the tag adds entries to the target, and loses none.
pub(super) fn adds_entries(
    view: &dyn MetadataView,
    names: [&RepositoryName; 2],
    tag: &Tag,
) -> Read<bool> {
    Ok(matches!(
        differences(view, names, tag)?,
        None | Some((true, false))
    ))
}

/// Returns a warning for each of the image's tags that cannot be copied, because the target would lose entries.
pub(super) fn left_behind(
    view: &dyn MetadataView,
    names: [&RepositoryName; 2],
    image: Digest,
) -> Read<Vec<String>> {
    let ([from, to], mut warnings) = (names, Vec::new());
    for tag in Tag::COSIGN_SUFFIXES.map(|suffix| Tag::attached(&image, suffix)) {
        if differences(view, names, &tag)? == Some((true, true)) {
            warnings.push(format!("{from}:{tag} is not copied, because {to} has other entries under that tag; sign the image in {to} again"));
        }
    }
    Ok(warnings)
}
