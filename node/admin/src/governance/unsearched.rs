//! Counts the images that a vulnerability search could not cover, so that an empty result is not mistaken for proof
//! that no image is affected.

use input::plural;
use metadata::query::{self, browse};
use metadata::view::MetadataView;
use oci::{Digest, RepositoryName};
use policy::scan::counts_of;

use crate::Result;
use crate::catalog::is_runnable;

/// The maximum number of unscanned manifests that are parsed to find out whether they are images.
const PARSED_MAX: u64 = 10_000;
const REPOSITORIES_AT_ONCE: usize = 1000;

#[derive(Default)]
struct Unsearched {
    /// The number of images without a successful scan.
    unscanned: u64,
    /// The number of images with findings whose scan does not name source packages.
    outdated: u64,
    parsed: u64,
}

impl Unsearched {
    fn add(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        digest: &Digest,
    ) -> Result<()> {
        let result = counts_of(view, name, digest)?.map(|stored| stored.body);
        if let Some(result) = result.filter(|result| result.scanned_unix_ms > 0) {
            let has_findings = result.counts.iter().any(|count| *count > 0);
            self.outdated += u64::from(has_findings && !result.has_source_packages);
        } else if self.parsed < PARSED_MAX {
            self.parsed += 1;
            self.unscanned += u64::from(is_runnable(view, name, digest)?);
        }
        Ok(())
    }
}

/// Returns notes that say how many images a search for `id` may have missed. Only repositories that pass `is_visible`
/// are counted.
pub(super) fn notes(
    view: &dyn MetadataView,
    id: &str,
    is_visible: impl Fn(&RepositoryName) -> bool,
) -> Result<Vec<String>> {
    let mut counts = Unsearched::default();
    let mut names = query::repositories(view, None, REPOSITORIES_AT_ONCE)?;
    while let Some(last) = names.last().cloned() {
        for name in names.iter().filter(|name| is_visible(name)) {
            let mut digests = Vec::new();
            browse::each_manifest(view, name, |digest, record| {
                digests.extend((!record.is_index && record.subject.is_none()).then_some(digest));
            })?;
            digests
                .iter()
                .try_for_each(|digest| counts.add(view, name, digest))?;
        }
        names = query::repositories(view, Some(last.as_str()), REPOSITORIES_AT_ONCE)?;
    }
    let mut notes = Vec::new();
    if counts.unscanned > 0 {
        let least = if counts.parsed == PARSED_MAX {
            "at least "
        } else {
            ""
        };
        let images = plural(counts.unscanned, "image has", "images have");
        notes.push(format!(
            "{least}{images} no scan result, and may be affected too"
        ));
    } else if counts.parsed == PARSED_MAX {
        notes.push(format!(
            "at least {PARSED_MAX} manifests have no scan result; the images among them may be affected too"
        ));
    }
    // Skip this note when searching for a CVE ID, because such a search does not use the names of source packages.
    if counts.outdated > 0 && !id.to_uppercase().starts_with("CVE-") {
        let images = plural(counts.outdated, "image has", "images have");
        notes.push(format!(
            "{images} a scan result that does not list source packages, so this search may have \
             missed packages that are built from the one you named; run `clusterctl scan run IMAGE` \
             to record the source packages"
        ));
    }
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use metadata::policy::{ScanResults, image_name};
    use metadata::resource;
    use metadata::testing::images::Images;
    use proto::resource::{Finding, ScanResult};

    use super::*;

    #[test]
    fn a_search_finds_source_packages_and_counts_the_scans_that_lack_them() {
        let images = Images::new("app");
        for (tag, source_package) in [("old", ""), ("new", "openssl")] {
            images.push(images.image(tag, &[], &[tag]));
            let finding = Finding {
                package: "libssl3".to_owned(),
                source_package: source_package.to_owned(),
                ..Finding::default()
            };
            let result = ScanResult {
                scanned_unix_ms: 1,
                counts: vec![0, 0, 0, 1, 0],
                findings: vec![finding],
                has_source_packages: !source_package.is_empty(),
                ..ScanResult::default()
            };
            let key = image_name(&images.name, &Images::digest(tag));
            images.apply(resource::put::<ScanResults>(&key, result, None).unwrap());
        }
        let view = images.log.snapshot();
        let found = policy::scan::affected(&view, "OpenSSL", "", |_| true).unwrap();
        assert_eq!(
            Vec::from_iter(found.images.into_iter().flat_map(|image| image.tags)),
            ["new"]
        );
        let [note] = &notes(&view, "openssl", |_| true).unwrap()[..] else {
            panic!("expected one note");
        };
        assert!(note.starts_with("1 image has a scan result that does not list source packages"));
        assert!(notes(&view, "CVE-2026-1", |_| true).unwrap().is_empty());
        assert!(notes(&view, "openssl", |_| false).unwrap().is_empty());
    }
}
