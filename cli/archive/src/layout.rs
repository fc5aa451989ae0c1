//! The file layout of a snapshot: an OCI image layout, plus an inventory file and a signature file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use airgap::{Inventory, Repository};
use oci::{Digest, MediaType, Tag};
use serde::{Deserialize, Serialize};

pub(crate) const MARKER: &str = "oci-layout";
pub(crate) const MARKER_CONTENT: &[u8] = br#"{"imageLayoutVersion":"1.0.0"}"#;
pub(crate) const INDEX: &str = "index.json";
pub(crate) const INVENTORY: &str = "argosy/inventory.json";
pub(crate) const SIGNATURE: &str = "argosy/signature.json";
pub(crate) const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// The prefix of the `index.json` annotations that record upstream registries. The upstream's name follows the prefix.
const UPSTREAM: &str = "argosy.upstream.";
/// The `index.json` annotation that lists [`Inventory::incomplete`], separated by commas.
const INCOMPLETE: &str = "argosy.incomplete";

pub(crate) fn blob_path(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.algorithm(), digest.hex())
}

/// The inverse of [`blob_path`].
pub(crate) fn digest_of(path: &str) -> Option<Digest> {
    Digest::parse(&path.strip_prefix("blobs/")?.replacen('/', ":", 1))
        .ok()
        .filter(|digest| blob_path(digest) == path)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry<'a> {
    media_type: &'a MediaType,
    digest: &'a Digest,
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<std::collections::BTreeMap<&'static str, String>>,
}

/// Builds the content of `index.json`. For a delta snapshot it lists no manifests, because a delta omits content and
/// other tools could not load its images.
pub(crate) fn index(inventory: &Inventory) -> Vec<u8> {
    let mut json = format!(
        r#"{{"schemaVersion":2,"mediaType":"{}","manifests":["#,
        oci::media_type::OCI_INDEX
    )
    .into_bytes();
    let repositories = inventory
        .repositories
        .iter()
        .filter(|_| inventory.base.is_none());
    for (number, entry) in repositories
        .flat_map(|repository| entries(inventory, repository))
        .enumerate()
    {
        json.extend((number > 0).then_some(b','));
        json.extend(serde_json::to_vec(&entry).unwrap_or_default());
    }
    json.push(b']');
    let upstreams = inventory.upstreams.iter();
    let mut annotations = BTreeMap::from_iter(
        upstreams.map(|(name, host)| (format!("{UPSTREAM}{name}"), host.clone())),
    );
    if !inventory.incomplete.is_empty() {
        annotations.insert(INCOMPLETE.to_owned(), inventory.incomplete.join(","));
    }
    if !annotations.is_empty() {
        json.extend(br#","annotations":"#);
        json.extend(serde_json::to_vec(&annotations).unwrap_or_default());
    }
    json.push(b'}');
    json
}

/// Reads the fields of `inventory` that are stored as annotations of `index.json`.
pub(crate) fn read_annotations(
    index: impl Read,
    inventory: &mut Inventory,
) -> serde_json::Result<()> {
    #[derive(Deserialize)]
    struct Index {
        #[serde(default)]
        annotations: BTreeMap<String, String>,
    }
    let Index { annotations } = serde_json::from_reader(index)?;
    let upstream = |(key, host): (String, _)| Some((key.strip_prefix(UPSTREAM)?.to_owned(), host));
    let incomplete = annotations
        .get(INCOMPLETE)
        .into_iter()
        .flat_map(|names| names.split(','));
    inventory.incomplete = incomplete.map(str::to_owned).collect();
    inventory.upstreams = annotations.into_iter().filter_map(upstream).collect();
    Ok(())
}

/// Returns a repository's entries for `index.json`. Tagged manifests come first and are named `repository:tag`.
/// Untagged manifests follow without a name, so that oras can find referrers.
fn entries<'a>(
    inventory: &'a Inventory,
    repository: &'a Repository,
) -> impl Iterator<Item = Entry<'a>> {
    let types: std::collections::BTreeMap<_, _> = repository
        .manifests
        .iter()
        .map(|manifest| (&manifest.digest, &manifest.media_type))
        .collect();
    let tagged: BTreeSet<&Digest> = repository.tags.iter().map(|tag| &tag.digest).collect();
    let untagged = repository
        .manifests
        .iter()
        .filter(move |manifest| !tagged.contains(&manifest.digest));
    let named = repository
        .tags
        .iter()
        .map(|tag| (&tag.digest, Some(&tag.name)));
    let all = named.chain(untagged.map(|manifest| (&manifest.digest, None::<&Tag>)));
    all.filter_map(move |(digest, tag)| {
        Some(Entry {
            media_type: types.get(digest)?,
            digest,
            size: inventory.file(digest)?.size,
            annotations: tag.map(|tag| [(REF_NAME, format!("{}:{tag}", repository.name))].into()),
        })
    })
}
