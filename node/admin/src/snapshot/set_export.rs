//! An image set as a snapshot carries it.

use airgap::SetImage;
use metadata::imageset::{self, ImageSets, Progress, Standing};
use metadata::resource;
use metadata::view::MetadataView;
use oci::{Platforms, Tag};

use crate::plan::some_images;
use crate::{AdminError, Result};

/// Refuses a set that is not whole: nobody beyond the gap can fetch the rest. Also returns warnings.
pub(super) fn resolved(
    view: &dyn MetadataView,
    name: &str,
) -> Result<(airgap::ImageSet, Vec<String>)> {
    let set = resource::get::<ImageSets>(view, name)?
        .ok_or_else(|| AdminError::NotFound(format!("the image set {name}")))?;
    let refused = |problem: String| {
        AdminError::Precondition(format!(
            "the image set {name} {problem}; see `clusterctl imageset status {name}`"
        ))
    };
    if resource::get::<Progress>(view, name)?
        .is_none_or(|progress| progress.body.finished_revision != set.revision.0)
    {
        return Err(refused("is still being fetched".to_owned()));
    }
    let platforms = Platforms::parse(&set.body.platforms).unwrap_or_default();
    let (mut images, mut missing, mut stale, mut outside) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for member in imageset::members(view, name)?
        .into_iter()
        .filter(|member| !member.body.is_dropped)
    {
        match imageset::standing(view, &member.body, &platforms)? {
            Standing::Ready => {}
            Standing::Stale(_) => stale.push(member.name.clone()),
            Standing::Outside => outside.push(member.name.clone()),
            Standing::Missing(_) | Standing::Fetching => missing.push(member.name.clone()),
        }
        images.extend(
            imageset::image_of(&member.body).map(|(repository, digest)| SetImage {
                name: member.name,
                repository,
                tag: Tag::parse(&member.body.tag).ok(),
                digest,
                original: Some(member.body.original)
                    .filter(|original| original.split('/').next().is_some_and(oci::is_host)),
            }),
        );
    }

    if let Some(some) = some_images(&missing) {
        return Err(refused(format!("lacks {some}")));
    }
    let warnings = [
        some_images(&stale).map(|some| format!("the set has only an earlier digest of {some}")),
        some_images(&outside).map(|some| {
            format!(
                "the set covers only {}, and leaves out {some}",
                set.body.team
            )
        }),
    ];
    Ok((
        airgap::ImageSet {
            platforms: set.body.platforms,
            images,
        },
        warnings.into_iter().flatten().collect(),
    ))
}
