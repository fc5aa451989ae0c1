//! Fuzz targets for the parsers that we wrote. Each panics if an invariant of its parser is broken.

use access::Scope;
use access::htpasswd::Htpasswd;
use oci::{ContentRange, Manifest, RangeSet, RepositoryName, Route};

/// Checks one input.
pub type Target = fn(&[u8]);

/// The target for a directory of `seeds`.
pub fn target(name: &str) -> Option<Target> {
    Some(match name {
        "route" => route,
        "range" => range,
        "manifest" => manifest,
        "scope" => scope,
        "archive" => archive,
        "inventory" => inventory,
        "htpasswd" => |data| drop(Htpasswd::parse(data)),
        "pem" => |data| {
            drop((
                trust::pem::certificates(data),
                trust::pem::private_key(data),
            ))
        },
        _ => return None,
    })
}

/// `METHOD TARGET`. The repository that is authorized must be a valid name.
fn route(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (method, target) = text.trim_end().split_once(' ').unwrap_or(("GET", &text));
    let (path, query) = target
        .split_once('?')
        .map_or((target, None), |(path, query)| (path, Some(query)));
    if let Ok(
        Route::GetBlob { repository, .. }
        | Route::GetManifest { repository, .. }
        | Route::PutManifest { repository, .. }
        | Route::StartUpload { repository, .. }
        | Route::ListTags { repository, .. },
    ) = Route::parse(method, path, query)
    {
        assert_eq!(
            RepositoryName::parse(repository.as_str()).ok(),
            Some(repository.clone())
        );
        assert!(
            repository
                .as_str()
                .split('/')
                .all(|part| !matches!(part, "" | "." | ".."))
        );
    }
}

/// No range reaches beyond the blob.
fn range(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(range) = ContentRange::parse(text.trim_end()) {
        range.len_bytes();
    }
    for size_bytes in [0, 1, 1000, u64::MAX] {
        if let RangeSet::Parts(parts) = RangeSet::resolve(text.trim_end(), size_bytes) {
            assert!(
                parts
                    .iter()
                    .all(|part| (1..=size_bytes).contains(&part.len_bytes()))
            );
        }
    }
}

/// A manifest is an image or an index, and reads the same under the media type that it is served with.
fn manifest(data: &[u8]) {
    if let Ok(manifest) = Manifest::parse(None, data) {
        assert!(manifest.blobs().count() == 0 || manifest.manifests().count() == 0);
        let served = Manifest::parse(Some(manifest.media_type()), data).expect("it parses again");
        assert!(served.blobs().eq(manifest.blobs()) && served.manifests().eq(manifest.manifests()));
    }
}

/// Whatever opens lists only content that can be read.
fn archive(data: &[u8]) {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), data).expect("room for it");
    let catalog = archive::foreign::Catalog::open(file.path(), None, &airgap::Selection::default());
    let foreign = catalog.and_then(|catalog| catalog.select(&std::collections::BTreeSet::new()));
    let snapshot = archive::open_snapshot(file.path(), &archive::Identities::default());
    for opened in [snapshot, foreign.map(|selected| selected.archive)]
        .into_iter()
        .flatten()
    {
        let verified = opened.verify(&opened.inventory.files, |_| {});
        assert!(matches!(
            verified,
            Ok(()) | Err(archive::ArchiveError::DigestMismatch(_))
        ));
    }
}

/// Behind the signature, which a fuzzer cannot forge. A valid inventory is written as it was read.
fn inventory(data: &[u8]) {
    drop(airgap::Receipt::parse(data));
    if let Ok(inventory) = airgap::Inventory::read(data, data.len() as u64) {
        let json = inventory.to_json().expect("it is valid");
        assert_eq!(
            airgap::Inventory::read(&json[..], json.len() as u64),
            Ok(inventory)
        );
    }
}

/// Printed scopes parse to themselves.
fn scope(data: &[u8]) {
    if let Ok(scopes) = Scope::parse_all([String::from_utf8_lossy(data).as_ref()]) {
        let printed: Vec<String> = scopes.iter().map(Scope::to_string).collect();
        assert_eq!(
            Scope::parse_all(printed.iter().map(String::as_str)),
            Ok(scopes)
        );
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    /// An input that once failed belongs among the seeds.
    #[test]
    fn every_seed_and_its_prefixes_pass() {
        let mut checked = 0;
        for directory in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/seeds"))
            .unwrap()
            .flatten()
        {
            let target = super::target(directory.file_name().to_str().unwrap()).unwrap();
            for seed in fs::read_dir(directory.path()).unwrap().flatten() {
                let data = fs::read(seed.path()).unwrap();
                (0..=data.len())
                    .rev()
                    .step_by(data.len() / 200 + 1)
                    .for_each(|end| target(&data[..end]));
                checked += 1;
            }
        }
        assert!(checked > 0);
    }
}
