//! Fuzz targets for the parsers that we wrote. Each panics if an invariant of its parser is broken.

use std::assert_matches;
use std::sync::LazyLock;

use access::Scope;
use access::htpasswd::Htpasswd;
use oci::{ContentRange, Manifest, RangeSet, RepositoryName, Route};
use trust::verify::TrustedKeys;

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
        "patch" => patch,
        "document" => document,
        "distribution" => distribution,
        "signature" => signature,
        "challenge" => challenge,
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

/// As a patch, it writes no more than it may. As a layer, it is refused or rebuilt exactly.
fn patch(data: &[u8]) {
    static BASE: LazyLock<delta::Base> = LazyLock::new(|| {
        let layer = include_bytes!("../seeds/patch/base.gz");
        delta::Base::unpack(&layer[..], std::io::Cursor::new(Vec::new())).expect("a layer")
    });
    let (mut patch, mut layer) = (Vec::new(), Vec::new());
    if delta::make(&BASE, data, &mut patch, 1).is_ok() {
        delta::apply(&BASE, &patch[..], data.len() as u64, &mut layer, 1).expect("its own patch");
        assert!(layer == data);
    } else {
        drop(delta::apply(&BASE, data, 1 << 16, &mut layer, 1));
        assert!(layer.len() <= 1 << 16);
    }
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
        assert_matches!(
            verified,
            Ok(()) | Err(archive::ArchiveError::DigestMismatch(_))
        );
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

/// A file for `clusterctl apply`, or a release. What `get` prints of it applies again, and means the same.
fn document(data: &[u8]) {
    let Ok(resources) = admin::read_offline(&String::from_utf8_lossy(data)) else {
        return;
    };
    for one in resources {
        let printed = format!("{{{:?}: [{}]}}", one.kind, one.json);
        let again = admin::read_offline(&printed).expect(&printed);
        assert_eq!(again, [one]);
    }
}

/// Lines of `NAME=VALUE` for variables, and a `config.yml` in the others. Whatever loads can be shown and converted.
fn distribution(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (variables, yaml): (Vec<&str>, Vec<&str>) = text
        .lines()
        .partition(|line| line.starts_with("REGISTRY_") || line.starts_with("ARGOSY__"));
    let variables = variables.iter().filter_map(|line| line.split_once('='));
    let variables = variables.map(|(name, value)| (name.to_owned(), value.replace("\\n", "\n")));
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), yaml.join("\n")).expect("room for it");
    if let Ok(loaded) =
        node::config::load_with_distribution(None, Some(file.path()), variables, &[])
    {
        assert!(loaded.describe().contains("[http]"));
        drop(loaded.converted());
    }
}

/// An envelope, with cosign's annotation after a NUL; or the keys of a rule. The trusted keys have signed nothing.
fn signature(data: &[u8]) {
    static KEYS: LazyLock<TrustedKeys> = LazyLock::new(|| {
        TrustedKeys::parse(include_str!("../seeds/signature/keys")).expect("keys")
    });
    let text = String::from_utf8_lossy(data);
    drop(TrustedKeys::check(&text));
    let (envelope, annotation) = text.split_once('\0').unwrap_or((&text, ""));
    let digest = oci::Digest::of(oci::Algorithm::Sha256, b"image");
    assert!(!policy::signature::check_any(
        envelope.as_bytes(),
        annotation,
        &digest,
        &KEYS
    ));
}

/// `WWW-Authenticate` headers, one a line. A login is never sent without TLS.
fn challenge(data: &[u8]) {
    let base = url::Url::parse("https://registry.example").expect("a URL");
    let chosen = mirror::Challenge::choose(&base, String::from_utf8_lossy(data).lines());
    if let Ok(Some(mirror::Challenge::Bearer { realm, .. })) = chosen {
        assert_eq!(realm.scheme(), "https");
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
