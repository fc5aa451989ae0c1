//! Verifies cosign and notation signatures against the keys of a rule, without any network service.

mod formats;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use metadata::query;
use metadata::resource::{Invalid, Stored};
use mirror::{MirrorError, Result, Source, optional};
use oci::{Descriptor, Digest, Reference, RepositoryName, Tag};
use proto::resource::SignatureRule;
use trust::verify::TrustedKeys;

use crate::{Policies, Pull};

pub use formats::check_any;

/// Bounds the work that one pull can cause.
const CANDIDATES_MAX: usize = 1000;
const UPSTREAM_CANDIDATES_MAX: usize = 64;
const ENVELOPES_MAX: usize = 64;
const INDEXES_MAX: usize = 16;
const ENVELOPE_MAX_BYTES: u64 = 256 << 10;

metadata::plain_kind! {
    /// Signature rules, by repository pattern.
    pub Signatures(SignatureRule) = "signature",
    fn validate(_: &str, rule: &SignatureRule) -> std::result::Result<(), Invalid> {
        TrustedKeys::check(&rule.keys_pem).map_err(Invalid)
    }
    fn summary(rule: &SignatureRule) -> String {
        let keys = Digest::of(oci::Algorithm::Sha256, rule.keys_pem.as_bytes());
        format!("keys {keys}{}", if rule.is_required { ", required" } else { "" })
    }
}

/// A signature that a trusted key has made.
#[derive(Clone, Copy)]
pub(crate) struct Verified {
    pub(crate) format: &'static str,
    /// Its manifest.
    pub(crate) signature: Digest,
    /// The image itself, or its index.
    signed: Digest,
    /// Whether cosign's tag leads to it.
    is_tagged: bool,
    /// Certificates and signatures may expire.
    until_unix_ms: u64,
}

impl Policies {
    /// A signature of an index also covers its platforms.
    pub(crate) async fn verify(
        &self,
        pull: &Pull<'_>,
        rule: &Stored<SignatureRule>,
    ) -> Result<Option<Verified>> {
        let key = |digest| {
            (
                pull.repository.clone(),
                digest,
                rule.name.clone(),
                rule.revision,
            )
        };
        if let Some(known) = self
            .gates
            .verified
            .get(&key(pull.digest))
            .filter(|known| runtime::Clock::system().unix_ms() < known.until_unix_ms)
        {
            // A deleted signature stops counting at once.
            let exists = |digest| {
                self.local
                    .look(|view| query::manifest(view, pull.repository, digest))
                    .map(|found| found.is_some())
            };
            let tag = cosign_tag(&known.signed)?;
            let tagged = self
                .local
                .look(|view| query::tag(view, pull.repository, &tag))?
                .map(|record| record.digest);
            let is_reachable = !known.is_tagged || tagged == Some(known.signature);
            if pull.upstream.is_some()
                || (is_reachable && exists(&known.signature)? && exists(&known.signed)?)
            {
                return Ok(Some(known));
            }
        }
        let keys = TrustedKeys::parse(&rule.body.keys_pem).map_err(MirrorError::Invalid)?;
        let view = pull.upstream.map(|target| self.cache.view(target));
        let source: &dyn Source = view.as_ref().map_or(&self.local, |view| view);
        let indexes = self
            .local
            .look(|view| query::referencing(view, pull.repository, &pull.digest, INDEXES_MAX))?;
        for signed in [pull.digest].into_iter().chain(indexes) {
            let Some(verified) = find(source, pull, signed, &keys).await? else {
                continue;
            };
            // A cached index may not be stored yet when its platform is pulled.
            let children: Vec<Digest> = self
                .document(pull)
                .await?
                .parse()?
                .manifests()
                .map(|child| child.digest)
                .collect();
            children
                .into_iter()
                .chain([pull.digest])
                .for_each(|digest| self.gates.verified.insert(key(digest), verified));
            return Ok(Some(verified));
        }
        Ok(None)
    }
}

fn cosign_tag(signed: &Digest) -> Result<Tag> {
    Ok(Tag::parse(&format!(
        "{}-{:.64}.sig",
        signed.algorithm(),
        signed.hex()
    ))?)
}

async fn find(
    source: &dyn Source,
    pull: &Pull<'_>,
    signed: Digest,
    keys: &TrustedKeys,
) -> Result<Option<Verified>> {
    let (name, tag) = (pull.repository, Reference::Tag(cosign_tag(&signed)?));
    let limit = pull
        .upstream
        .map_or(CANDIDATES_MAX, |_| UPSTREAM_CANDIDATES_MAX);
    let referrers = source
        .referrers(name, &signed)
        .await?
        .into_iter()
        .map(Reference::Digest);
    let mut left = ENVELOPES_MAX;
    for candidate in [tag].into_iter().chain(referrers).take(limit) {
        let Some(document) = optional(source.manifest(name, &candidate).await)? else {
            continue;
        };
        let manifest = document.parse()?;
        for layer in manifest
            .layers()
            .iter()
            .filter(|layer| layer.size_bytes <= ENVELOPE_MAX_BYTES)
        {
            let Some((format, check)) = formats::of(layer).filter(|_| left > 0) else {
                continue;
            };
            left -= 1;
            let envelope = optional(read(source, name, layer).await)?.flatten();
            if let Some(until_unix_ms) =
                envelope.and_then(|envelope| check(layer, &envelope, &signed, keys))
            {
                return Ok(Some(Verified {
                    format,
                    signature: document.digest,
                    signed,
                    is_tagged: candidate.tag().is_some(),
                    until_unix_ms,
                }));
            }
        }
    }
    Ok(None)
}

/// `None` if it is longer than its descriptor says.
async fn read(
    source: &dyn Source,
    name: &RepositoryName,
    layer: &Descriptor,
) -> Result<Option<Bytes>> {
    let (mut chunks, mut bytes) = (source.blob(name, &layer.digest).await?, BytesMut::new());
    while let Some(chunk) = chunks.try_next().await? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > layer.size_bytes {
            return Ok(None);
        }
    }
    Ok(Some(bytes.freeze()))
}
