//! Turns buffered pulls into the records that store them: the last pull, the last pullers and the daily count.

use metadata::command::{ChangeResources, PutResource};
use metadata::feature_level::{self, FIGURES_LEVEL};
use metadata::figures::{DAY_MS, Edits, Series, day_of};
use metadata::policy::{Pulls, image_name};
use metadata::pullers::{self, LastPullers};
use metadata::query::{self, ManifestRecord, browse};
use metadata::resource::{self, ABSENT, Invalid};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use proto::resource::{AccountTime, LastPull, Pullers};
use registry::content::Result;

pub(super) type Image = (RepositoryName, Digest);

/// The buffered pulls of one image.
#[derive(Clone, Debug, Default)]
pub(super) struct Pulled {
    pub(super) last: LastPull,
    /// The first accounts that pulled the image, each with the time of its first pull.
    pub(super) accounts: Vec<(String, u64)>,
}

/// The pulls of images whose manifests are not stored.
pub(super) type Unstored<'a> = Vec<&'a (Image, Pulled)>;

pub(super) fn merged(one: LastPull, other: LastPull) -> LastPull {
    LastPull {
        unix_ms: one.unix_ms.max(other.unix_ms),
        count: one.count.saturating_add(other.count),
        log_time_ms: one.log_time_ms.max(other.log_time_ms),
    }
}

/// Returns true if the pulls should be written at once. That is the case if the log has no pull of the image from the
/// last day, because retention on another node could then delete the image. It is also the case for a new puller.
pub(super) fn is_urgent(
    view: &dyn MetadataView,
    (repository, digest): &Image,
    pulled: &Pulled,
    now_ms: u64,
) -> std::result::Result<bool, ViewError> {
    let name = image_name(repository, digest);
    let is_idle = resource::get::<Pulls>(view, &name)?.is_none_or(|known| {
        known.body.count == 0 || known.body.unix_ms < now_ms.saturating_sub(DAY_MS)
    });
    Ok(is_idle
        || (feature_level::is_active(view, FIGURES_LEVEL)?
            && put_pullers(view, &name, pulled)?.is_some()))
}

/// Returns the write that adds the accounts to an image's pullers, or `None` if that would change nothing.
fn put_pullers(
    view: &dyn MetadataView,
    name: &str,
    pulled: &Pulled,
) -> std::result::Result<Option<std::result::Result<PutResource, Invalid>>, ViewError> {
    let (mut list, revision) = resource::get::<LastPullers>(view, name)?
        .map_or((Pullers::default(), ABSENT), |one| (one.body, one.revision));
    let (mut has_changed, log_time_ms) = (false, query::time(view)?.0.0);
    for (account, unix_ms) in pulled.accounts.iter().cloned() {
        let pull = AccountTime {
            account,
            unix_ms,
            log_time_ms,
        };
        has_changed |= pullers::note(&mut list, pull);
    }
    Ok(has_changed.then(|| resource::put_command::<LastPullers>(name, list, Some(revision))))
}

/// Returns true if a request for this manifest counts as a pull of the repository. One pull also fetches an index's
/// platform and the image's attachments, so those do not count.
fn counts_as_pull(
    view: &dyn MetadataView,
    (repository, digest): &Image,
    record: &ManifestRecord,
) -> std::result::Result<bool, ViewError> {
    Ok(record.subject.is_none()
        && match browse::tags_of(view, repository, digest, 1)?.pop() {
            Some(tag) => tag.attachment().is_none(),
            None => query::referencing(view, repository, digest, 1)?.is_empty(),
        })
}

/// Returns the write for the pulls of stored images, and the pulls that it leaves out.
pub(super) fn plan<'a>(
    view: &dyn MetadataView,
    pulled: &'a [(Image, Pulled)],
) -> Result<(ChangeResources, Unstored<'a>)> {
    let (mut change, log_time_ms) = (ChangeResources::default(), Some(query::time(view)?.0.0));
    let (mut edits, has_figures) = (
        Edits::default(),
        feature_level::is_active(view, FIGURES_LEVEL)?,
    );
    let mut unstored = Vec::new();
    for entry @ (image @ (repository, digest), pulled) in pulled {
        // A pull record is only deleted together with its manifest, so one without a manifest would stay forever.
        let Some(record) = query::manifest(view, repository, digest)? else {
            unstored.push(entry);
            continue;
        };
        let (name, pull) = (image_name(repository, digest), pulled.last);
        let (known, revision) = resource::get::<Pulls>(view, &name)?
            .map_or((LastPull::default(), ABSENT), |one| {
                (one.body, one.revision)
            });
        let last = merged(
            known,
            LastPull {
                log_time_ms,
                ..pull
            },
        );
        change
            .puts
            .push(resource::put_command::<Pulls>(&name, last, Some(revision))?);
        if has_figures {
            change
                .puts
                .extend(put_pullers(view, &name, pulled)?.transpose()?);
            if pull.count > 0 && counts_as_pull(view, image, &record)? {
                edits.add(Series::Pulls(repository), day_of(pull.unix_ms), pull.count);
            }
        }
    }
    change.puts.extend(edits.puts(view)??);
    Ok((change, unstored))
}

#[cfg(test)]
mod tests {
    use metadata::command::Command;
    use metadata::figures;
    use metadata::testing::images::Images;

    use super::*;

    #[test]
    fn a_pull_of_an_index_with_its_platform_and_signature_counts_once() {
        let images = Images::new("app");
        let signature = oci::Tag::attached(&Images::digest("index"), "sig");
        images.push(images.image("amd64", &[], &[]));
        images.push(images.index("index", &["amd64"], &["v1"]));
        images.push(images.image("signature", &[], &[signature.as_str()]));
        let pulled = ["amd64", "index", "signature", "gone"].map(|body| {
            let pulled = Pulled {
                last: LastPull {
                    unix_ms: 9 * DAY_MS,
                    count: 3,
                    log_time_ms: None,
                },
                accounts: vec![("user:ann".to_owned(), 9 * DAY_MS)],
            };
            ((images.name.clone(), Images::digest(body)), pulled)
        });
        let is_urgent = |pulled: &Pulled| {
            let image = (images.name.clone(), Images::digest("index"));
            is_urgent(&images.log.snapshot(), &image, pulled, 9 * DAY_MS).unwrap()
        };
        assert!(is_urgent(&pulled[1].1));
        // The second write has three pull times and the count, but no pullers.
        for puts in [7, 4] {
            let (change, unstored) = plan(&images.log.snapshot(), &pulled).unwrap();
            assert_eq!(
                Vec::from_iter(unstored.iter().map(|((_, digest), _)| *digest)),
                [Images::digest("gone")]
            );
            assert_eq!(change.puts.len(), puts);
            images.apply(Command::ChangeResources(change));
        }
        let counts = figures::read(&images.log.snapshot(), Series::Pulls(&images.name), 0..=9);
        assert_eq!(Vec::from_iter(counts.unwrap()), [(9, 6)]);
        let mut again = pulled[1].1.clone();
        assert!(!is_urgent(&again));
        again.accounts.push(("user:bob".to_owned(), 9 * DAY_MS));
        assert!(is_urgent(&again));
    }
}
