//! Counts of findings, read without the findings themselves.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use metadata::policy::{image_name, parse_image_name};
use metadata::query::{self, browse};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{ScanOverview, ScannedImage, SeverityCounts};
use proto::resource::ScanCounts;

const PAGE: usize = 50;
const RANKED_MAX: usize = 10_000;
const RESULTS_AT_ONCE: usize = 1000;

metadata::plain_kind! {
    Counts(ScanCounts) = "scan-result"
}

/// From counts by the number of their severity.
pub fn severity_counts(counts: &[u64]) -> SeverityCounts {
    let [unknown, low, medium, high, critical] =
        std::array::from_fn(|at| counts.get(at).copied().unwrap_or(0));
    SeverityCounts {
        critical,
        high,
        medium,
        low,
        unknown,
    }
}

/// Of the result that the scan rules go by: the image's own, or else the newest in another repository.
pub fn counts_of(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Stored<ScanCounts>>, ViewError> {
    if let Some(own) = resource::get::<Counts>(view, &image_name(name, digest))? {
        return Ok(Some(own));
    }
    let others = resource::list::<Counts>(view, &format!("{digest} "), None, 8)?.into_iter();
    Ok(others
        .filter(|other| other.body.scanned_unix_ms > 0)
        .max_by_key(|other| other.body.scanned_unix_ms))
}

/// The first tags of an image and of its indexes.
pub(super) fn tags_above(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
) -> Result<Vec<String>, ViewError> {
    let mut tags = Vec::new();
    for tagged in query::referencing(view, name, &digest, 8)?
        .into_iter()
        .chain([digest])
    {
        tags.extend(
            browse::tags_of(view, name, &tagged, 8)?
                .iter()
                .map(Tag::to_string),
        );
    }
    Ok(tags)
}

/// The live images with findings in the wanted repositories, worst first, without the first `skip`.
pub fn overview(
    view: &dyn MetadataView,
    skip: usize,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<ScanOverview, ViewError> {
    let (mut page, mut worst, mut ranked, mut after) = (
        ScanOverview::default(),
        [0; 5],
        BTreeSet::new(),
        String::new(),
    );
    let end = skip.saturating_add(PAGE).min(RANKED_MAX);
    while let results @ [.., last] =
        &resource::list::<Counts>(view, "", Some(&after), RESULTS_AT_ONCE)?[..]
    {
        for Stored { name, body, .. } in results {
            let Some((repository, digest)) =
                parse_image_name(name).filter(|(repository, _)| is_wanted(repository))
            else {
                continue;
            };
            if query::manifest(view, &repository, &digest)?.is_none() {
                continue;
            }
            match body
                .counts
                .iter()
                .take(worst.len())
                .rposition(|count| *count > 0)
            {
                None if body.scanned_unix_ms == 0 => page.failed += 1,
                None if !body.unsupported_os.is_empty() => page.unsupported += 1,
                None => page.clean += 1,
                Some(severity) => {
                    worst[severity] += 1;
                    ranked.insert((
                        Reverse(severity_counts(&body.counts)),
                        repository,
                        digest,
                        body.scanned_unix_ms,
                    ));
                }
            }
            if ranked.len() > end {
                ranked.pop_last();
                page.next = (end < RANKED_MAX).then_some(end as u64);
            }
        }
        after.clone_from(&last.name);
    }
    for (Reverse(findings), repository, digest, scanned_unix_ms) in ranked.into_iter().skip(skip) {
        page.images.push(ScannedImage {
            tags: tags_above(view, &repository, digest)?,
            repository: repository.to_string(),
            digest: digest.to_string(),
            findings: Some(findings),
            scanned_unix_ms,
        });
    }
    Ok(ScanOverview {
        worst: Some(severity_counts(&worst)),
        ..page
    })
}

#[cfg(test)]
mod tests {
    use metadata::policy::ScanResults;
    use metadata::testing::images::Images;
    use proto::resource::ScanResult;

    use super::*;

    #[test]
    fn one_critical_finding_outranks_any_number_of_lesser_ones() {
        let images = Images::new("app");
        for number in 0..60 {
            let tag = format!("v{number}");
            images.push(images.image(&tag, &[], &[&tag]));
            let result = ScanResult {
                scanned_unix_ms: 1,
                counts: vec![0, 0, 0, number, u64::from(number == 3)],
                ..ScanResult::default()
            };
            images.apply(
                resource::put::<ScanResults>(
                    &image_name(&images.name, &Images::digest(&tag)),
                    result,
                    None,
                )
                .unwrap(),
            );
        }
        let view = images.log.snapshot();
        let [first, second] = [0, 50].map(|skip| overview(&view, skip, |_| true).unwrap());
        assert_eq!(
            [0, 1].map(|at| first.images[at].tags[0].as_str()),
            ["v3", "v59"]
        );
        assert_eq!(
            (first.next, second.next, second.images.len(), first.clean),
            (Some(50), None, 9, 1)
        );
        assert_eq!(first.worst, Some(severity_counts(&[0, 0, 0, 58, 1])));
        assert_eq!(
            overview(&view, 0, |_| false).unwrap().worst,
            Some(SeverityCounts::default())
        );
    }
}
