//! Summarizes scan results from their counts per severity, without decoding the individual findings.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use metadata::pattern::RepositoryPattern;
use metadata::query::{self, browse};
use metadata::resource::Stored;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{ScanOverview, ScannedImage, SeverityCounts};

use super::results::{Counts, counts_of, visit_scanned};

const PAGE: usize = 50;
const RANKED_MAX: usize = 10_000;

/// Converts a list of counts, indexed by severity, to [`SeverityCounts`].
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

/// Returns the first few tags that point to an image or to the indexes that list it.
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

/// Visits every scanned image in the repositories that match `within`, or in all repositories if it is `None`. It may
/// visit unscanned manifests too.
fn visit_images(
    view: &dyn MetadataView,
    within: Option<&[RepositoryPattern]>,
    mut visit: impl FnMut(RepositoryName, Digest) -> Result<(), ViewError>,
) -> Result<(), ViewError> {
    let Some(patterns) = within.filter(|all| !all.iter().any(RepositoryPattern::matches_all))
    else {
        return visit_scanned::<Counts>(
            view,
            "",
            |_| true,
            |name, digest| visit(name, digest).map(ControlFlow::Continue),
        );
    };
    for name in query::matching_repositories(view, patterns, None, usize::MAX)? {
        for digest in query::manifest_digests(view, &name, None)? {
            visit(name.clone(), digest)?;
        }
    }
    Ok(())
}

/// Returns a page of the vulnerable images in the repositories that pass `is_wanted`, most severe first. The first
/// `skip` images are omitted. If `within` is given, only the repositories that match it are read.
pub fn overview(
    view: &dyn MetadataView,
    within: Option<&[RepositoryPattern]>,
    skip: usize,
    is_wanted: impl Fn(&RepositoryName) -> bool,
) -> Result<ScanOverview, ViewError> {
    let mut page = ScanOverview::default();
    let mut worst = [0; 5];
    let mut ranked = BTreeSet::new();
    let end = skip.saturating_add(PAGE).min(RANKED_MAX);
    visit_images(view, within, |repository, digest| {
        if is_wanted(&repository)
            && let Some(Stored { body, .. }) = counts_of(view, &repository, &digest)?
        {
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
        Ok(())
    })?;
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
    use metadata::policy::{ScanResults, image_name};
    use metadata::resource;
    use metadata::testing::images::Images;
    use metadata::view::Counted;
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
        let [first, second] = [0, 50].map(|skip| overview(&view, None, skip, |_| true).unwrap());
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
            overview(&view, None, 0, |_| false).unwrap().worst,
            Some(SeverityCounts::default())
        );

        let of_team = |pattern: &str| {
            let (view, within) = (Counted::new(&view), [pattern.parse().unwrap()]);
            let page = overview(&view, Some(&within), 0, |_| true).unwrap();
            (page, view.reads())
        };
        assert_eq!(of_team("app").0, first);
        assert!(of_team("other/*").1 < 5, "other teams' results were read");
    }
}
