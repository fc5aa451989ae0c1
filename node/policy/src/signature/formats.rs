//! Verifies the three signature formats: cosign simple signing, Sigstore bundles and Notation JWS. Each requires a
//! trusted signature over a payload that contains the image's digest.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use input::Limits;
use oci::{Descriptor, Digest};
use runtime::Clock;
use serde_json::Value;
use trust::verify::TrustedKeys;

/// A function that verifies one signature format. It returns the signature's expiry time in Unix milliseconds, or
/// `None` if the signature is invalid.
type Check = fn(&Descriptor, &[u8], &Digest, &TrustedKeys) -> Option<u64>;

const ENVELOPE: Limits = Limits {
    values: 5000,
    tables: 1000,
    ..Limits::SMALL
};
const COSIGN_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const IN_TOTO: &str = "application/vnd.in-toto+json";
/// The predicate type of a cosign signature. Any other predicate marks an attestation, which does not approve the image
/// for use.
pub(super) const COSIGN_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";
const NOTARY_PAYLOAD: &str = "application/vnd.cncf.notary.payload.v1+json";
const NOTARY_EXPIRY: &str = "io.cncf.notary.expiry";
const NOTARY_SCHEME: &str = "io.cncf.notary.signingScheme";

pub(super) fn of(layer: &Descriptor) -> Option<(&'static str, Check)> {
    match layer.media_type.as_str() {
        "application/vnd.dev.cosign.simplesigning.v1+json" => Some(("cosign", simple_signing)),
        "application/jose+json" => Some(("notation", jws)),
        name if name.starts_with("application/vnd.dev.sigstore.bundle") => {
            Some(("cosign bundle", bundle))
        }
        _ => None,
    }
}

/// Returns true if `envelope` is a trusted signature of `digest` in any format. For cosign's simple signing format,
/// `annotation` holds the signature. This function exists for fuzzing.
#[doc(hidden)]
pub fn check_any(envelope: &[u8], annotation: &str, digest: &Digest, keys: &TrustedKeys) -> bool {
    let mut layer = Descriptor::new(oci::MediaType::oci_manifest(), *digest, 0);
    layer
        .annotations
        .insert(COSIGN_ANNOTATION.to_owned(), annotation.to_owned());
    [simple_signing, bundle, jws]
        .iter()
        .any(|check| check(&layer, envelope, digest, keys) > Some(Clock::default().unix_ms()))
}

fn json(bytes: &[u8]) -> Option<Value> {
    ENVELOPE.json(bytes).ok()
}

fn simple_signing(
    layer: &Descriptor,
    payload: &[u8],
    digest: &Digest,
    keys: &TrustedKeys,
) -> Option<u64> {
    let signature = STANDARD
        .decode(layer.annotations.get(COSIGN_ANNOTATION)?)
        .ok()?;
    let names_it =
        json(payload)?["critical"]["image"]["docker-manifest-digest"] == digest.to_string();
    (names_it && keys.verify(payload, &signature)).then_some(u64::MAX)
}

fn bundle(_: &Descriptor, bundle: &[u8], digest: &Digest, keys: &TrustedKeys) -> Option<u64> {
    let envelope = json(bundle)?.get_mut("dsseEnvelope")?.take();
    let payload = STANDARD.decode(envelope["payload"].as_str()?).ok()?;
    let statement = json(&payload).filter(|statement| {
        envelope["payloadType"] == IN_TOTO && statement["predicateType"] == COSIGN_PREDICATE
    })?;
    statement["subject"]
        .as_array()?
        .iter()
        .find(|subject| subject["digest"][digest.algorithm().as_str()] == digest.hex())?;
    let message = [
        format!("DSSEv1 {} {IN_TOTO} {} ", IN_TOTO.len(), payload.len()).as_bytes(),
        &payload,
    ]
    .concat();
    // DSSE allows several signatures, but a Sigstore bundle has exactly one.
    let signature = STANDARD
        .decode(envelope["signatures"][0]["sig"].as_str()?)
        .ok()?;
    keys.verify(&message, &signature).then_some(u64::MAX)
}

fn jws(_: &Descriptor, envelope: &[u8], digest: &Digest, keys: &TrustedKeys) -> Option<u64> {
    let envelope = json(envelope)?;
    let part = |name: &str| URL_SAFE_NO_PAD.decode(envelope[name].as_str()?).ok();
    let header = json(&part("protected")?).filter(|header| {
        header["cty"] == NOTARY_PAYLOAD && header[NOTARY_SCHEME] == "notary.x509"
    })?;
    // Reject the signature if it has a critical header other than the expiry and the signing scheme. Such a header
    // would require a Notation verification plug-in.
    let is_understood = header["crit"]
        .as_array()?
        .iter()
        .all(|name| name == NOTARY_EXPIRY || name == NOTARY_SCHEME);
    json(&part("payload")?).filter(|payload| {
        is_understood && payload["targetArtifact"]["digest"] == digest.to_string()
    })?;
    let chain = envelope["header"]["x5c"]
        .as_array()?
        .iter()
        .map(|text| STANDARD.decode(text.as_str()?).ok());
    let message = format!(
        "{}.{}",
        envelope["protected"].as_str()?,
        envelope["payload"].as_str()?
    );
    let mut until = keys.verify_jws(
        chain.collect::<Option<_>>()?,
        header["alg"].as_str()?,
        message.as_bytes(),
        &part("signature")?,
    )?;
    if let Some(expiry) = header.get(NOTARY_EXPIRY) {
        until = until.min(
            u64::try_from(
                chrono::DateTime::parse_from_rfc3339(expiry.as_str()?)
                    .ok()?
                    .timestamp_millis(),
            )
            .ok()?,
        );
    }
    Some(until)
}
