//! Image sets: named lists of images that are protected from automatic deletion. See decision 57.
//!
//! A set is one resource. Each of its images has a *member* record. Each member has *keep* records for its tag and
//! digests, which `apply` looks up before it deletes anything.

mod keeps;

use oci::{Algorithm, Digest, Platforms, RepositoryName};
use proto::resource::{ImageSet, SetKeep, SetMember, SetOrigin, SetProgress, SetReport};

pub use self::keeps::{Keepers, any_keeper, named};
use crate::command::ChangeResources;
use crate::query::{self, Attachments};
use crate::resource::{self, ABSENT, Invalid, Stored};
use crate::view::{MetadataView, ViewError};

/// The maximum number of images in one set.
pub const IMAGES_MAX: usize = 10_000;
/// The maximum number of set members that one log entry changes.
pub const MEMBERS_PER_ENTRY: usize = 256;

crate::plain_kind! {
    /// Image sets, by name.
    pub ImageSets(ImageSet) = "imageset",
    const MAX_BYTES: usize = 4 << 20;
    fn team(set: &ImageSet) -> &str {
        &set.team
    }
    fn validate(name: &str, set: &ImageSet) -> Result<(), Invalid> {
        if name.contains(' ') || !(1..=IMAGES_MAX).contains(&set.images.len()) {
            return Err(Invalid(format!("image set {name:?} is invalid: its name must not contain spaces, and it must \
                 list 1 to {IMAGES_MAX} images")));
        } else if !set.team.is_empty() && !set.regions.is_empty() {
            return Err(Invalid("an owner's image set cannot list regions; only administrators may send images to \
                 edge nodes".to_owned()));
        }
        Platforms::parse(&set.platforms).map(drop).map_err(|error| Invalid(error.to_string()))
    }
    fn summary(set: &ImageSet) -> String {
        format!("{} images", set.images.len())
    }
}

crate::plain_kind! {
    /// Reads [`ImageSets`] without decoding their bodies, for callers that need only names and revisions.
    pub SetVersions(()) = "imageset"
}

macro_rules! bookkeeping {
    ($(#[$doc:meta])* $visibility:vis $kind:ident($body:ty) = $name:literal) => {
        crate::plain_kind! {
            $(#[$doc])*
            $visibility $kind($body) = $name,
            const IS_BOOKKEEPING: bool = true;
        }
    };
}

bookkeeping! {
    /// The state of each image in a set, keyed by [`member_name`].
    pub Members(SetMember) = "imageset-member"
}
bookkeeping! { pub(crate) Keeps(SetKeep) = "imageset-keep" }
bookkeeping! {
    /// The original names of imported repositories.
    pub Origins(SetOrigin) = "imageset-origin"
}
bookkeeping! {
    /// The fetch progress of each set, keyed by set name. When a set is removed, this record is deleted last.
    pub Progress(SetProgress) = "imageset-progress"
}

crate::plain_kind! {
    /// Each edge node's report on an image set. [`member_name`] builds the key from the set's name and the node ID.
    pub Reports(SetReport) = "imageset-report",
    const IS_BOOKKEEPING: bool = true;
    const IN_BACKUPS: bool = false;
}

/// Returns the name of a resource that belongs to a set. The resource is one of the set's images or an edge's report.
pub fn member_name(set: &str, image: &str) -> String {
    format!("{set} {image}")
}

/// Returns the members of a set, with the set's name stripped from their names.
pub fn members(view: &dyn MetadataView, set: &str) -> Result<Vec<Stored<SetMember>>, ViewError> {
    let prefix = member_name(set, "");
    let mut members = resource::list::<Members>(view, &prefix, None, usize::MAX)?;
    members
        .iter_mut()
        .for_each(|member| member.name = member.name.split_off(prefix.len()));
    Ok(members)
}

/// Returns the names of the sets that have member records, including sets that were removed. Reads one member of each.
pub fn sets_with_members(view: &dyn MetadataView) -> Result<Vec<String>, ViewError> {
    let mut sets: Vec<String> = Vec::new();
    loop {
        // `!` follows the space that ends a set's name, so this skips the other members of that set.
        let after = sets.last().map(|set| format!("{set}!"));
        let next = resource::select::<Members, _>(view, after.as_deref(), 1, |member| {
            Some(member.name.split_once(' ')?.0.to_owned())
        })?;
        if next.is_empty() {
            return Ok(sets);
        }
        sets.extend(next);
    }
}

/// Returns the local repository that holds an imported set's images for an original name such as
/// `docker.io/library/nginx`.
pub fn origin(
    view: &dyn MetadataView,
    original: &str,
) -> Result<Option<RepositoryName>, ViewError> {
    let found =
        resource::list::<Origins>(view, &format!("{} ", oci::host_prefix(original)), None, 1)?
            .pop();
    Ok(found.and_then(|found| RepositoryName::parse(&found.body.repository).ok()))
}

/// Returns the imported set members that came from an original repository such as `docker.io/library/nginx`.
pub fn origins(view: &dyn MetadataView, original: &str) -> Result<Vec<SetOrigin>, ViewError> {
    let prefix = format!("{} ", oci::host_prefix(original));
    let found = resource::list::<Origins>(view, &prefix, None, usize::MAX)?;
    Ok(found.into_iter().map(|found| found.body).collect())
}

/// Returns true if an imported set has images from the registry `host`. Origins are stored under `HOST/REPOSITORY`.
pub fn is_imported_host(view: &dyn MetadataView, host: &str) -> Result<bool, ViewError> {
    let first = resource::list::<Origins>(view, &format!("{host}/"), None, 1)?;
    Ok(!first.is_empty())
}

fn origin_of(member: &SetMember) -> SetOrigin {
    let host = member.original.split('/').next().unwrap_or_default();
    SetOrigin {
        repository: member.repository.clone(),
        host: host.to_owned(),
        tag: member.tag.clone(),
        digest: member.digest.clone(),
        is_dropped: member.is_dropped,
    }
}

/// Returns true if the member's origin record was written by version 0.4.0. Such a record has no digest, and applies to
/// every tag of its repository.
fn has_old_origin(
    view: &dyn MetadataView,
    name: &str,
    member: &SetMember,
) -> Result<bool, ViewError> {
    let Some(origin) = member
        .is_imported
        .then(|| derived(name, member).1)
        .flatten()
    else {
        return Ok(false);
    };
    Ok(
        resource::get::<Origins>(view, &origin)?
            .is_some_and(|stored| stored.body.digest.is_empty()),
    )
}

/// Returns the resource names of a member's `Keeps` records and of its `Origins` record.
fn derived(name: &str, member: &SetMember) -> (Vec<String>, Option<String>) {
    let id = format!(
        "{:.32}",
        Digest::of(Algorithm::Sha256, name.as_bytes()).hex()
    );
    let mut kept = vec![&member.tag, &member.digest, &member.fetching];
    kept.retain(|reference| !reference.is_empty() && !member.is_dropped);
    kept.dedup();
    let keeps = kept
        .into_iter()
        .map(|reference| format!("{} {reference} {id}", member.repository));
    let is_served = member.is_imported && !member.original.is_empty();
    (
        keeps.collect(),
        is_served.then(|| format!("{} {id}", oci::host_prefix(&member.original))),
    )
}

/// Adds to `change` the writes that replace or delete a set member and its derived records. The command will be
/// rejected if the member has changed since `view`.
pub fn change_member(
    view: &dyn MetadataView,
    (set, image): (&str, &str),
    update: impl FnOnce(Option<&SetMember>) -> Result<Option<SetMember>, ViewError>,
    change: &mut ChangeResources,
) -> Result<(), ViewError> {
    let name = member_name(set, image);
    let stored = resource::get::<Members>(view, &name)?;
    let expected = Some(stored.as_ref().map_or(ABSENT, |stored| stored.revision));
    let before = stored.map(|stored| stored.body);
    let after = update(before.as_ref())?;
    let is_outdated = |member| has_old_origin(view, &name, member);
    if before == after && !before.as_ref().map_or(Ok(false), is_outdated)? {
        return Ok(());
    }
    let [(old_keeps, old_origin), (keeps, origin)] = [&before, &after].map(|member| {
        member
            .as_ref()
            .map(|member| derived(&name, member))
            .unwrap_or_default()
    });
    let gone = old_keeps.iter().filter(|keep| !keeps.contains(keep));
    change
        .deletes
        .extend(gone.map(|keep| resource::delete_command::<Keeps>(keep, None)));
    let gone = old_origin.filter(|old| Some(old) != origin.as_ref());
    change
        .deletes
        .extend(gone.map(|old| resource::delete_command::<Origins>(&old, None)));
    let Some(member) = after else {
        change
            .deletes
            .push(resource::delete_command::<Members>(&name, expected));
        return Ok(());
    };
    let keep = SetKeep {
        set: set.to_owned(),
        by_owner: member.by_owner,
    };
    let served = origin_of(&member);
    let keeps = keeps
        .iter()
        .map(|name| resource::put_command::<Keeps>(name, keep.clone(), None));
    let origin = origin.map(|name| resource::put_command::<Origins>(&name, served, None));
    for put in keeps
        .chain(origin)
        .chain([resource::put_command::<Members>(&name, member, expected)])
    {
        change
            .puts
            .push(put.map_err(|error| ViewError(error.into()))?);
    }
    Ok(())
}

/// Returns the manifests of an image that are missing from the repository, possibly including `digest` itself. A
/// platform filter may have deliberately left out some manifests when the index was stored. If `platforms` selects all
/// platforms, those manifests do not count as missing.
pub fn lacking(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
    platforms: &Platforms,
) -> Result<Vec<Digest>, ViewError> {
    let mut image = query::closure_for(
        view,
        name,
        [digest],
        Attachments::None,
        platforms,
        usize::MAX,
    )?;
    let is_left_out = |digest: &Digest| {
        image
            .manifests
            .iter()
            .any(|(_, record, _)| record.left_out.contains(digest))
    };
    image
        .absent
        .retain(|digest| !(platforms.is_all() && is_left_out(digest)));
    Ok(image.absent)
}

/// The status of an image in a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The image is completely stored.
    Ready,
    /// The fetch has not started yet, or is in progress.
    Fetching,
    /// The image is complete at its last known digest, but its tag was deleted or could not be resolved again. The
    /// string gives the reason.
    Stale(String),
    /// The image is absent or incomplete, for the given reason.
    Missing(String),
    /// The set belongs to a team, and the image is outside that team's repositories.
    Outside,
}

/// Returns true if the image is optional and was not found. If the registry denied access to the image, the image also
/// counts as not found. Such an image neither fails its set nor stops an export.
pub fn is_skipped(member: &SetMember) -> bool {
    member.is_skipped && member.digest.is_empty() && !member.error.is_empty()
}

/// Returns the repository and digest of a member, or `None` if the member has not been resolved.
pub fn image_of(member: &SetMember) -> Option<(RepositoryName, Digest)> {
    RepositoryName::parse(&member.repository)
        .ok()
        .zip(Digest::parse(&member.digest).ok())
}

/// Returns the current digest of a member's tag, if a push or a pull has moved the tag since the member was resolved.
pub fn moved_to(view: &dyn MetadataView, member: &SetMember) -> Result<Option<Digest>, ViewError> {
    let (Some((name, digest)), Ok(tag)) = (image_of(member), oci::Tag::parse(&member.tag)) else {
        return Ok(None);
    };
    Ok(query::tag(view, &name, &tag)?
        .map(|record| record.digest)
        .filter(|current| *current != digest))
}

/// Returns a selected platform that a multi-platform image does not offer. Nested indexes count too.
pub fn unoffered_platform(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
    platforms: &Platforms,
) -> Result<Option<String>, ViewError> {
    const MANIFESTS_MAX: usize = 256;
    if platforms.is_all() {
        return Ok(None);
    }
    let mut indexes = Vec::new();
    for (digest, record, _) in
        query::closure(view, name, [digest], Attachments::None, MANIFESTS_MAX)?.manifests
    {
        if record.is_index {
            indexes.extend(query::parsed_manifest(view, name, &digest)?);
        }
    }
    Ok(platforms.unoffered(&indexes).cloned())
}

/// Returns the status of a set member, based on the current content of its repository.
pub fn standing(
    view: &dyn MetadataView,
    member: &SetMember,
    platforms: &Platforms,
) -> Result<Standing, ViewError> {
    let (error, is_failed) = (member.error.clone(), !member.error.is_empty());
    let Some((name, digest)) = image_of(member) else {
        return Ok(if is_failed {
            Standing::Missing(error)
        } else if member.is_outside {
            Standing::Outside
        } else {
            Standing::Fetching
        });
    };
    let has_tag = oci::Tag::parse(&member.tag).map_or(Ok(true), |tag| {
        query::tag(view, &name, &tag).map(|record| record.is_some())
    })?;
    Ok(match lacking(view, &name, digest, platforms)?.first() {
        _ if !is_failed && !member.fetching.is_empty() => Standing::Fetching,
        Some(_) if is_failed => Standing::Missing(error),
        Some(lacking) if *lacking == digest => {
            Standing::Missing("the image was deleted".to_owned())
        }
        Some(lacking) => Standing::Missing(format!(
            "the image's index lists manifest {lacking}, which is not in the repository"
        )),
        None if is_failed => Standing::Stale(error),
        None if !has_tag => Standing::Stale("the image's tag was deleted".to_owned()),
        None => match unoffered_platform(view, &name, digest, platforms)? {
            Some(platform) => Standing::Missing(format!("the image has no platform {platform}")),
            None => Standing::Ready,
        },
    })
}
