//! Reads the recorded pulls of images, so that automatic deletion can spare the images that are in use.

use std::collections::BTreeSet;

use oci::{Digest, RepositoryName};
use proto::resource::LastPull;

use crate::age::{Now, Stamp};
use crate::ids::LogTime;
use crate::policy::{Pulls, image_name, parse_image_name};
use crate::view::{MetadataView, ViewError};
use crate::{query, resource};

type Read<T> = Result<T, ViewError>;

/// How long an image counts as in use after a client has pulled it, unless a rule gives another period.
pub const IN_USE_MS: u64 = 7 * 86_400_000;

/// Returns the time of a pull.
pub fn stamp(pull: LastPull) -> Stamp {
    Stamp {
        unix_ms: pull.unix_ms,
        log_time: pull.log_time_ms.map(LogTime),
    }
}

/// Returns the manifests whose pulls count as pulls of an image: the image itself first, and then its platforms. A
/// client may pull a platform directly by its digest.
pub fn parts(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    digest: Digest,
) -> Read<Vec<Digest>> {
    let mut parts = vec![digest];
    if query::manifest(view, repository, &digest)?.is_some_and(|record| record.is_index) {
        let closure = query::closure(
            view,
            repository,
            [digest],
            query::Attachments::None,
            usize::MAX,
        )?;
        let below = closure.manifests.into_iter().map(|(part, ..)| part);
        parts.extend(below.filter(|part| *part != digest));
    }
    Ok(parts)
}

/// Returns the pulls of an image and of its platforms that the nodes have written to the log.
pub fn recorded(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    digest: Digest,
) -> Read<Vec<LastPull>> {
    let mut pulls = Vec::new();
    for part in parts(view, repository, digest)? {
        let stored = resource::get::<Pulls>(view, &image_name(repository, &part))?;
        pulls.extend(stored.map(|stored| stored.body));
    }
    Ok(pulls)
}

/// Returns true if a client has pulled the image within the last `period_ms`. An image that has only had HEAD
/// requests, as during a push, is not in use.
pub fn is_in_use(
    view: &dyn MetadataView,
    (repository, digest): (&RepositoryName, Digest),
    period_ms: u64,
    now: Now,
) -> Read<bool> {
    Ok(period_ms > 0
        && recorded(view, repository, digest)?
            .into_iter()
            .any(|pull| is_recent(pull, period_ms, now)))
}

fn is_recent(pull: LastPull, period_ms: u64, now: Now) -> bool {
    pull.count > 0 && now.age_ms(stamp(pull)) <= period_ms
}

/// Returns a set with every image of the repository that [`is_in_use`] for the period [`IN_USE_MS`].
///
/// The records are sorted by digest, so this reads those of all repositories. It gives up and returns `None` once it
/// has read `limit` records.
pub fn all_in_use(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    now: Now,
    limit: usize,
) -> Read<Option<BTreeSet<Digest>>> {
    let records = resource::select::<Pulls, _>(view, None, limit, |stored| {
        let image = parse_image_name(&stored.name)
            .filter(|(name, _)| name == repository && is_recent(stored.body, IN_USE_MS, now));
        Some(image.map(|(_, digest)| digest))
    })?;
    if records.len() >= limit {
        return Ok(None);
    }
    let mut images = BTreeSet::from_iter(records.into_iter().flatten());
    images.extend(query::indexes_above(
        view,
        repository,
        images.iter().copied(),
    )?);
    Ok(Some(images))
}
