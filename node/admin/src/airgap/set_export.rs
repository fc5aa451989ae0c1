//! Converts an image set to the form in which it is stored in a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use airgap::SetImage;
use metadata::imageset::{self, ImageSets, Progress, Standing};
use metadata::resource::{self, Stored};
use metadata::view::MetadataView;
use mirror::cache::Cache;
use oci::{ImageName, Platforms, Tag};
use policy::block::Blocked;
use proto::admin::ExportNotes;
use proto::resource::SetMember;

use crate::plan::some_images;
use crate::{AdminError, Result};

/// The reason why an image causes a warning or an error in the export.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remark {
    Missing,
    Blocked,
    Skipped,
    Stale,
    Outside,
    Moved,
    Renamed,
}

#[derive(Default)]
struct Listing {
    images: Vec<SetImage>,
    /// The repositories of the blocked images.
    incomplete: BTreeSet<String>,
    remarks: BTreeMap<Remark, Vec<String>>,
}

impl Listing {
    fn add(
        &mut self,
        view: &dyn MetadataView,
        cache: Option<&Cache>,
        (platforms, blocks): (&Platforms, &Blocked),
        Stored {
            name, body: member, ..
        }: Stored<SetMember>,
    ) -> Result<()> {
        let mut remark = |remark| self.remarks.entry(remark).or_default().push(name.clone());
        match imageset::standing(view, &member, platforms)? {
            Standing::Ready => {}
            Standing::Stale(_) => remark(Remark::Stale),
            Standing::Outside => remark(Remark::Outside),
            Standing::Missing(_) if imageset::is_skipped(&member) => remark(Remark::Skipped),
            Standing::Missing(_) | Standing::Fetching => remark(Remark::Missing),
        }
        let Some((repository, digest)) = imageset::image_of(&member) else {
            return Ok(());
        };
        if blocks
            .refusal(view, &repository, &repository, digest)?
            .is_some()
        {
            remark(Remark::Blocked);
            self.incomplete.insert(repository.to_string());
            return Ok(());
        } else if imageset::moved_to(view, &member)?.is_some() {
            remark(Remark::Moved);
        }
        // An image name without a host also counts as a Docker Hub name. If this cluster serves a different image under
        // that Docker Hub name, export the pushed image only under its local name.
        let is_local = ImageName::parse(&name)
            .is_ok_and(|line| line.host.is_none() && line.repository == repository);
        let rival = cache
            .filter(|_| is_local)
            .map(|cache| cache.rival(view, &member))
            .transpose()?
            .flatten();
        if rival.is_some() {
            remark(Remark::Renamed);
        }
        let has_host = member.original.split('/').next().is_some_and(oci::is_host);
        self.images.push(SetImage {
            name,
            repository,
            tag: Tag::parse(&member.tag).ok(),
            digest,
            original: (has_host && rival.is_none()).then_some(member.original),
        });
        Ok(())
    }
}

/// Returns the image set with its resolved digests, and warnings. Fails if the set is incomplete, because the
/// air-gapped destination cannot fetch the missing images.
pub(super) fn resolved(
    view: &dyn MetadataView,
    cache: Option<&Cache>,
    name: &str,
) -> Result<(airgap::ImageSet, ExportNotes)> {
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
    let (mut listing, blocks) = (Listing::default(), Blocked::load(view)?);
    for member in imageset::members(view, name)? {
        if !member.body.is_dropped {
            listing.add(view, cache, (&platforms, &blocks), member)?;
        }
    }
    let mut warnings = Vec::new();
    for (remark, images) in &listing.remarks {
        let some = some_images(images).unwrap_or_default();
        warnings.push(match remark {
            Remark::Missing => return Err(refused(format!("lacks {some}"))),
            Remark::Blocked => {
                format!("the snapshot leaves out {some}, because blocked images are not exported")
            }
            Remark::Skipped => {
                format!("no registry has {some}, so the snapshot leaves out those optional images")
            }
            Remark::Stale => format!(
                "the image set may be out of date for {some}, because the last update failed or \
                 the tag was deleted. The snapshot contains the last known digest"
            ),
            Remark::Outside => format!(
                "the image set covers only {}, and leaves out {some}",
                set.body.team
            ),
            Remark::Moved => format!(
                "tags have moved since the image set was resolved, for {some}. The snapshot \
                 contains the earlier digests, so importing it may move those tags back at the \
                 destination. Apply the set again to export the current digests"
            ),
            Remark::Renamed => format!(
                "some images were pushed to this cluster as NAME, but this cluster also has a \
                 different image as docker.io/NAME. The destination will therefore serve each \
                 pushed image only as NAME, without the docker.io/ prefix. This affects {some}"
            ),
        });
    }
    let set = airgap::ImageSet {
        platforms: set.body.platforms,
        images: listing.images,
    };
    let notes = ExportNotes {
        warnings,
        incomplete_repositories: Vec::from_iter(listing.incomplete),
        ..ExportNotes::default()
    };
    Ok((set, notes))
}
