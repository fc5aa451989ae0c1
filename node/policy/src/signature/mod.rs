//! Verifies cosign and notation signatures against the keys of a rule, without any network service.

mod candidates;
mod formats;

use metadata::query;
use metadata::resource::{Invalid, Stored};
use oci::{Digest, Tag};
use proto::resource::SignatureRule;
use registry::content::{ContentError, Result, Source, optional};
use trust::verify::TrustedKeys;

use crate::{Policies, Pull, class, gate};

pub use formats::check_any;

/// The maximum number of stored manifests and signature blobs that are read to verify one pull against one rule.
/// `UPSTREAM_READS_MAX` applies instead in a pull-through cache.
const READS_MAX: usize = 1000;
const UPSTREAM_READS_MAX: usize = 128;
const ENVELOPE_MAX_BYTES: usize = 256 << 10;
/// How long an image is cached as unsigned. The cache entry must expire even if no signature is added, because an
/// existing signature becomes valid when its certificate's validity period begins.
const UNSIGNED_MS: u64 = 60_000;

metadata::plain_kind! {
    /// Signature rules, by repository pattern.
    pub Signatures(SignatureRule) = "signature",
    fn validate(_: &str, rule: &SignatureRule) -> std::result::Result<(), Invalid> {
        TrustedKeys::check(&rule.keys_pem).map_err(Invalid)
    }
    fn summary(rule: &SignatureRule) -> String {
        let keys = Digest::of(oci::Algorithm::Sha256, rule.keys_pem.as_bytes());
        format!("keys {keys}{}{}", if rule.is_required { ", required" } else { "" }, gate::exempt_summary(&rule.exempt))
    }
}

pub(crate) fn refusal(rule: &str) -> String {
    format!("the image is not signed by a key that the signature rule {rule} trusts")
}

/// A signature that a trusted key has made.
#[derive(Clone, Copy)]
pub(crate) struct Verified {
    pub(crate) format: &'static str,
    /// The digest of the manifest that contains the signature.
    pub(crate) signature: Digest,
    /// The digest that was signed: either the image itself or an index that lists it.
    pub(crate) signed: Digest,
    /// True if the signature was found through cosign's `.sig` tag rather than as a referrer.
    pub(crate) is_tagged: bool,
    /// The time at which the signature or its certificate expires.
    until_unix_ms: u64,
}

/// A cache entry for an image without a trusted signature. It avoids reading all of the image's referrers each time a
/// client retries.
#[derive(Clone, Copy)]
pub(crate) struct Unsigned {
    /// A hash of the signature tags and referrers that were searched. The entry is invalid once they change.
    attachments: Digest,
    until_unix_ms: u64,
}

impl Policies {
    /// Returns a signature of the image that the rule trusts, if there is one. A signature of an index also covers its
    /// platform manifests.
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
            .filter(|known| self.clock.unix_ms() < known.until_unix_ms)
            && (pull.upstream.is_some() || self.is_still_there(pull, &known)?)
        {
            return Ok(Some(known));
        }
        let (signable, now_ms) = (self.signable(pull)?, self.clock.unix_ms());
        let attachments = self.attachments(pull, &signable)?;
        if self
            .gates
            .unsigned
            .get(&key(pull.digest))
            .is_some_and(|known| {
                let is_recent =
                    (1..=UNSIGNED_MS).contains(&known.until_unix_ms.saturating_sub(now_ms));
                is_recent && Some(known.attachments) == attachments
            })
        {
            return Ok(None);
        }
        let keys = TrustedKeys::parse(&rule.body.keys_pem).map_err(ContentError::Invalid)?;
        let mut reads_left = pull.upstream.map_or(READS_MAX, |_| UPSTREAM_READS_MAX);
        for signed in signable {
            let Some(verified) = self.find(pull, signed, &keys, &mut reads_left).await? else {
                continue;
            };
            // Cache the result for the child manifests too, because a pull-through cache may not have stored the index
            // yet when a child is pulled.
            let children: Vec<Digest> = self
                .manifest(pull)
                .await?
                .manifests()
                .map(|child| child.digest)
                .collect();
            children
                .into_iter()
                .chain([pull.digest])
                .for_each(|digest| self.gates.verified.insert(key(digest), verified));
            return Ok(Some(verified));
        }
        if let Some(attachments) = attachments {
            let until_unix_ms = now_ms.saturating_add(UNSIGNED_MS);
            self.gates.unsigned.insert(
                key(pull.digest),
                Unsigned {
                    attachments,
                    until_unix_ms,
                },
            );
        }
        Ok(None)
    }

    /// Returns a trusted signature of this manifest itself. Unlike [`Policies::verify`], it ignores signatures of
    /// parent indexes.
    pub(crate) async fn verify_own(
        &self,
        pull: &Pull<'_>,
        rule: &SignatureRule,
    ) -> Result<Option<Verified>> {
        let (keys, mut reads_left) = (
            TrustedKeys::parse(&rule.keys_pem).map_err(ContentError::Invalid)?,
            READS_MAX,
        );
        self.find(pull, pull.digest, &keys, &mut reads_left).await
    }

    /// Returns true if a cached signature still exists in the repository, so that deleting a signature takes effect
    /// immediately.
    fn is_still_there(&self, pull: &Pull<'_>, known: &Verified) -> Result<bool> {
        self.local.look(|view| {
            let exists = |digest| {
                query::manifest(view, pull.repository, digest).map(|found| found.is_some())
            };
            let tagged = query::tag(view, pull.repository, &Tag::attached(&known.signed, "sig"))?;
            let is_reachable =
                !known.is_tagged || tagged.is_some_and(|tag| tag.digest == known.signature);
            Ok(is_reachable && exists(&known.signature)? && exists(&known.signed)?)
        })
    }

    async fn find(
        &self,
        pull: &Pull<'_>,
        signed: Digest,
        keys: &TrustedKeys,
        reads_left: &mut usize,
    ) -> Result<Option<Verified>> {
        let view = pull.upstream.map(|target| self.cache.view(target));
        let source: &dyn Source = view.as_ref().map_or(self.source(), |view| view);
        let mut may_read = || {
            reads_left
                .checked_sub(1)
                .map(|left| *reads_left = left)
                .is_some()
        };
        for candidate in self
            .candidates(pull, signed, Tag::attached(&signed, "sig"))
            .await?
        {
            if !may_read() {
                break;
            }
            let Some(document) = optional(source.manifest(pull.repository, &candidate).await)?
            else {
                continue;
            };
            for layer in document.parse()?.layers() {
                let is_small = layer.size_bytes <= ENVELOPE_MAX_BYTES as u64;
                let Some((format, check)) = formats::of(layer).filter(|_| is_small && may_read())
                else {
                    continue;
                };
                let envelope = class::prefix(
                    source,
                    pull.repository,
                    &layer.digest,
                    ENVELOPE_MAX_BYTES + 1,
                );
                let envelope = optional(envelope.await)?
                    .filter(|bytes| bytes.len() as u64 <= layer.size_bytes);
                if let Some(until_unix_ms) =
                    envelope.and_then(|envelope| check(layer, &envelope, &signed, keys))
                    && self.clock.unix_ms() < until_unix_ms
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
}
