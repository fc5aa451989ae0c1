//! Finds the manifests that may contain an image's signature. The most likely ones come first, so that other
//! attachments cannot use up the limit on reads.

use std::collections::{BTreeMap, BTreeSet};

use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::{Algorithm, Digest, Hasher, MediaType, Reference, RepositoryName, Tag};
use registry::content::Result;

use super::READS_MAX;
use super::formats::COSIGN_PREDICATE;
use crate::{Policies, Pull};

const INDEXES_MAX: usize = 1024;
/// The maximum number of parent indexes whose signatures are looked up at an upstream registry. Each costs two
/// requests.
const UPSTREAM_INDEXES_MAX: usize = 16;
/// The maximum number of referrers that `attachments` lists. It is limited because the listing blocks an async worker
/// thread.
const LISTED_MAX: usize = 4 * READS_MAX;
const PREDICATE_ANNOTATION: &str = "dev.sigstore.bundle.predicateType";
const SIGNATURE_TYPES: [&str; 3] = [
    "application/vnd.dev.sigstore.bundle",
    "application/vnd.dev.cosign.artifact.sig.",
    "application/vnd.cncf.notary.signature",
];

/// Returns the priority of a referrer as a possible signature; lower values are tried first. Returns `None` if the
/// referrer declares itself an attestation. The declared type only saves reads, and never makes a signature valid.
fn rank(artifact_type: Option<&MediaType>, annotations: &BTreeMap<String, String>) -> Option<u8> {
    let (name, predicate) = (
        artifact_type.map_or("", MediaType::as_str),
        annotations.get(PREDICATE_ANNOTATION),
    );
    let is_typed = SIGNATURE_TYPES
        .iter()
        .any(|prefix| name.starts_with(prefix));
    match predicate {
        Some(predicate) => (predicate == COSIGN_PREDICATE).then_some(0),
        None if is_typed && !name.starts_with(SIGNATURE_TYPES[0]) => Some(0),
        None => Some(if is_typed { 1 } else { 2 }),
    }
}

/// Returns the stored referrers that may be signatures, most likely first. Among equally likely referrers, the oldest
/// comes first, so that later pushes cannot crowd out an existing signature.
fn stored_referrers(
    view: &dyn MetadataView,
    name: &RepositoryName,
    subject: &Digest,
) -> std::result::Result<Vec<Digest>, ViewError> {
    let mut best = BTreeSet::new();
    query::visit_referrers(view, name, subject, None, None, |one| {
        if let Some(rank) = rank(one.artifact_type.as_ref(), &one.annotations) {
            let pushed_at =
                query::manifest(view, name, &one.digest)?.map(|record| record.pushed_at);
            best.insert((rank, pushed_at, one.digest));
        }
        if best.len() > READS_MAX {
            best.pop_last();
        }
        Ok(true)
    })?;
    Ok(best.into_iter().map(|(.., digest)| digest).collect())
}

impl Policies {
    /// Returns the manifests whose signature would cover this pull: the manifest itself, followed by the indexes that
    /// list it directly or indirectly.
    pub(super) fn signable(&self, pull: &Pull<'_>) -> Result<Vec<Digest>> {
        let limit = pull.upstream.map_or(INDEXES_MAX, |_| UPSTREAM_INDEXES_MAX);
        self.local.look(|view| {
            let (mut found, mut next) = (vec![pull.digest], 0);
            while let Some(child) = found.get(next).copied().filter(|_| found.len() <= limit) {
                for parent in
                    query::referencing(view, pull.repository, &child, limit + 1 - found.len())?
                {
                    let record = query::manifest(view, pull.repository, &parent)?;
                    if record.is_some_and(|record| record.is_index) && !found.contains(&parent) {
                        found.push(parent);
                    }
                }
                next += 1;
            }
            Ok(found)
        })
    }

    /// Returns a hash of the signature tags and referrers of the `signable` manifests, so that the caller can detect a
    /// change to them. Returns `None` if the tags and referrers are at an upstream registry, or if there are too many
    /// to list.
    pub(super) fn attachments(
        &self,
        pull: &Pull<'_>,
        signable: &[Digest],
    ) -> Result<Option<Digest>> {
        if pull.upstream.is_some() {
            return Ok(None);
        }
        self.local.look(|view| {
            let (mut hasher, mut left) = (Hasher::new(Algorithm::Sha256), LISTED_MAX);
            for signed in signable {
                let tagged = query::tag(view, pull.repository, &Tag::attached(signed, "sig"))?;
                let referrers = query::referrer_digests(view, pull.repository, signed, left)?;
                left -= referrers.len();
                hasher.update(
                    format!(
                        "{signed} {:?} {}",
                        tagged.map(|tag| tag.index),
                        referrers.len()
                    )
                    .as_bytes(),
                );
                referrers
                    .iter()
                    .for_each(|referrer| hasher.update(&referrer.to_key()));
            }
            Ok((left > 0).then(|| hasher.finish()))
        })
    }

    /// Returns the references that may hold a signature of `signed`: first cosign's `tag`, and then the referrers.
    pub(super) async fn candidates(
        &self,
        pull: &Pull<'_>,
        signed: Digest,
        tag: Tag,
    ) -> Result<Vec<Reference>> {
        let remote = match pull.upstream {
            Some(target) => self.cache.referrers(target, &signed).await?,
            None => None,
        };
        let referrers = if let Some(remote) = remote {
            let ranked = remote.iter().filter_map(|one| {
                Some((
                    rank(one.artifact_type.as_ref(), &one.annotations)?,
                    one.digest,
                ))
            });
            let mut ranked = Vec::from_iter(ranked);
            ranked.sort_by_key(|(rank, _)| *rank);
            ranked.into_iter().map(|(_, digest)| digest).collect()
        } else {
            let name = pull.repository.clone();
            self.local
                .scan(move |view| stored_referrers(view, &name, &signed))
                .await?
        };
        let may_be_tagged = pull.upstream.is_some()
            || self
                .local
                .look(|view| query::tag(view, pull.repository, &tag))?
                .is_some();
        let tagged = may_be_tagged.then_some(Reference::Tag(tag));
        Ok(tagged
            .into_iter()
            .chain(referrers.into_iter().map(Reference::Digest))
            .collect())
    }
}
