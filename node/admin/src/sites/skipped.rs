//! Tracks the images that imports and sync rules have skipped. An image stays listed until it is in the registry or an
//! operator dismisses it.

use metadata::ids::LogIndex;
use metadata::query;
use metadata::resource::{self, Invalid, Stored};
use metadata::view::MetadataView;
use mirror::import::{ARCHIVE_PREFIX, Imports, note_skipped};
use mirror::sync::{Progress, Rules, SUBJECT_PREFIX};
use oci::{Digest, RepositoryName, Tag};
use proto::admin::SkippedImages;
use proto::resource::{SkippedImage, StorageImport, SyncProgress, SyncRun};

use crate::change::Proposal;
use crate::{AdminError, Change, Principal, Remotes, Result};

/// The maximum number of archives whose skipped images are tracked. Reports for further archives are refused.
const ARCHIVES_MAX: usize = 100;

/// Returns true if a skipped image is now in the registry. A tag only counts if it was set after `skipped_at`, because
/// an older tag points to a different image.
fn has_arrived(view: &dyn MetadataView, name: &str, skipped_at: LogIndex) -> Result<bool> {
    let (repository, reference) = name
        .split_once('@')
        .or(name.split_once(':'))
        .unwrap_or_default();
    Ok(
        match (
            RepositoryName::parse(repository),
            Digest::parse(reference),
            Tag::parse(reference),
        ) {
            (Ok(repository), Ok(digest), _) => {
                query::manifest(view, &repository, &digest)?.is_some()
            }
            (Ok(repository), _, Ok(tag)) => query::tag_history(view, &repository, &tag, 2)?
                .iter()
                .any(|change| change.digest.is_some() && change.index > skipped_at),
            _ => false,
        },
    )
}

fn of_import(view: &dyn MetadataView, record: Stored<StorageImport>) -> Result<SkippedImages> {
    let mut left = SkippedImages {
        source: record.name,
        count: record.body.skipped,
        warnings: record.body.warnings,
        ..SkippedImages::default()
    };
    for image in record.body.images {
        if has_arrived(view, &image.name, record.revision)? {
            left.count = left.count.saturating_sub(1);
        } else {
            left.images.push(image);
        }
    }
    Ok(left)
}

fn images_of(failures: &[String]) -> impl Iterator<Item = SkippedImage> {
    failures.iter().map(|line| {
        let (name, reason) = line.split_once(": ").unwrap_or((line, ""));
        SkippedImage {
            name: name.to_owned(),
            reason: reason.to_owned(),
        }
    })
}

fn unnamed(run: &SyncRun) -> u64 {
    run.failed_tags.saturating_sub(run.failures.len() as u64)
}

fn of_rule(name: &str, progress: Option<SyncProgress>) -> SkippedImages {
    let (is_paused, progress) = (progress.is_none(), progress.unwrap_or_default());
    let last = progress.last.unwrap_or_default();
    let of_run =
        images_of(&last.failures).filter(|image| !progress.dismissed.contains(&image.name));
    let mut images = Vec::from_iter(images_of(&progress.event_failures).chain(of_run));
    images.sort_by(|a, b| a.name.cmp(&b.name));
    images.dedup_by(|a, b| a.name == b.name);
    SkippedImages {
        source: format!("{SUBJECT_PREFIX}{name}"),
        count: images.len() as u64 + unnamed(&last).saturating_sub(progress.dismissed_unnamed),
        images,
        is_paused,
        warnings: last.warnings,
    }
}

pub(crate) fn list(view: &dyn MetadataView) -> Result<Vec<SkippedImages>> {
    let mut all = Vec::new();
    for import in resource::list::<Imports>(view, "", None, usize::MAX)? {
        if !import.body.is_dismissed {
            all.push(of_import(view, import)?);
        }
    }
    for rule in resource::list::<Rules>(view, "", None, usize::MAX)? {
        all.push(of_rule(
            &rule.name,
            resource::get::<Progress>(view, &rule.name)?.map(|stored| stored.body),
        ));
    }
    all.retain(|one| one.count > 0 || one.is_paused || !one.warnings.is_empty());
    Ok(all)
}

fn dismissal(view: &dyn MetadataView, source: &str) -> Result<Proposal> {
    let unknown = || AdminError::NotFound(format!("a skipped image of {source}"));
    // A sync rule's warnings cannot be dismissed, because its next run replaces them.
    let is_dismissable =
        |one: &SkippedImages| one.count > 0 || !one.source.starts_with(SUBJECT_PREFIX);
    let sources = Vec::from_iter(
        list(view)?
            .into_iter()
            .filter(is_dismissable)
            .map(|one| one.source),
    );
    let names = [source.to_owned(), format!("{ARCHIVE_PREFIX}{source}")];
    let source = names
        .iter()
        .find(|name| sources.contains(name))
        .ok_or_else(unknown)?;
    let command = if let Some(rule) = source.strip_prefix(SUBJECT_PREFIX) {
        let mut progress = resource::get::<Progress>(view, rule)?.ok_or_else(unknown)?;
        let last = progress.body.last.clone().unwrap_or_default();
        progress.body.dismissed = images_of(&last.failures).map(|image| image.name).collect();
        progress.body.dismissed_unnamed = unnamed(&last);
        progress.body.event_failures.clear();
        resource::put::<Progress>(rule, progress.body, Some(progress.revision))?
    } else if source.starts_with(ARCHIVE_PREFIX) {
        resource::delete::<Imports>(source, None)
    } else {
        // Mark the record as dismissed instead of deleting it. The record is still needed to prevent the same storage
        // from being imported again.
        let record = resource::get::<Imports>(view, source)?
            .ok_or_else(unknown)?
            .body;
        resource::put::<Imports>(
            source,
            StorageImport {
                is_dismissed: true,
                ..record
            },
            None,
        )?
    };
    Ok(vec![command].into())
}

impl Remotes {
    /// Returns every import and sync rule that has skipped images, and every sync rule that is failing or paused.
    #[crate::boxed]
    pub async fn skipped(&self, principal: &Principal) -> Result<Vec<SkippedImages>> {
        self.admin.read(principal, list).await
    }

    /// Records the images that the latest import of an archive skipped, replacing any earlier record for that archive.
    #[crate::boxed]
    pub async fn report_skipped(
        &self,
        principal: &Principal,
        report: SkippedImages,
    ) -> Result<Change> {
        let (name, mut record) = (
            format!("{ARCHIVE_PREFIX}{}", report.source),
            StorageImport::default(),
        );
        report
            .images
            .iter()
            .for_each(|image| note_skipped(&mut record, &image.name, &image.reason));
        record.skipped = record.skipped.max(report.count);
        let plan = |view: &dyn MetadataView| {
            let exists = resource::get::<Imports>(view, &name)?.is_some();
            if record.skipped == 0 {
                return Ok(Vec::from_iter(
                    exists.then(|| resource::delete::<Imports>(&name, None)),
                )
                .into());
            }
            // Delete the records of archives whose skipped images are all in the registry now, so that they do not
            // count towards the limit.
            let (mut plan, mut others) = (Proposal::default(), 0);
            for other in resource::list::<Imports>(view, ARCHIVE_PREFIX, None, usize::MAX)?
                .into_iter()
                .filter(|other| other.name != name)
            {
                match of_import(view, other)? {
                    SkippedImages {
                        count: 0, source, ..
                    } => plan
                        .commands
                        .push(resource::delete::<Imports>(&source, None)),
                    _ => others += 1,
                }
            }
            if others >= ARCHIVES_MAX {
                return Err(Invalid(format!(
                    "cannot record the skipped images: {ARCHIVES_MAX} archives have skipped \
                     images already, which is the limit; dismiss some with `clusterctl skipped \
                     dismiss`"
                ))
                .into());
            }
            plan.last = Some(resource::put::<Imports>(&name, record, None)?);
            Ok(plan)
        };
        self.admin.change(principal, plan).await
    }

    /// Stops listing the images that an import or sync rule has skipped so far. A sync rule still retries them.
    #[crate::boxed]
    pub async fn dismiss_skipped(&self, principal: &Principal, source: &str) -> Result<Change> {
        self.admin
            .change(principal, |view| dismissal(view, source))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dismissal_covers_only_the_failures_that_it_saw() {
        let left = |failed_tags, failure: &str| {
            let progress = SyncProgress {
                last: Some(SyncRun {
                    failed_tags,
                    failures: vec![failure.to_owned()],
                    ..SyncRun::default()
                }),
                dismissed: vec!["app:old".to_owned()],
                dismissed_unnamed: 2,
                ..SyncProgress::default()
            };
            of_rule("in", Some(progress)).count
        };
        assert_eq!(
            [
                left(3, "app:old: other reason"),
                left(3, "app:new: a: b"),
                left(5, "app:old: x")
            ],
            [0, 1, 2]
        );
    }
}
