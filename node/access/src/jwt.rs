//! Verifies JWTs from external issuers. The caller supplies the trusted keys; keys embedded in a token are never used
//! here.

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use crate::error::AccessError;

/// Allowed clock skew, in seconds.
const LEEWAY_SECONDS: u64 = 60;
const KEYS_MAX: usize = 100;

/// A public key, and its `kid` if it has one.
#[derive(Clone)]
pub(crate) struct PublicKey {
    pub(crate) id: Option<String>,
    pub(crate) key: DecodingKey,
}

/// Parses a JSON Web Key Set and returns its public keys. Keys of unknown types are skipped.
pub(crate) fn key_set(json: &[u8]) -> Result<Vec<PublicKey>, String> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<serde_json::Value>,
    }
    let text = input::lossy_text(json);
    let json = text.as_bytes();
    let checked = input::Limits::SMALL.check_json(json);
    checked.map_err(|error| error.to_string())?;
    let set: Set = serde_json::from_slice(json).map_err(|error| {
        format!(
            "not a JSON Web Key Set (line {}, column {})",
            error.line(),
            error.column()
        )
    })?;
    if set
        .keys
        .iter()
        .any(|key| key.get("d").or(key.get("k")).is_some())
    {
        return Err("the key set contains a private key".to_owned());
    }
    let usable = set.keys.into_iter().filter_map(|key| {
        let jwk: Jwk = serde_json::from_value(key).ok()?;
        Some(PublicKey {
            key: DecodingKey::from_jwk(&jwk).ok()?,
            id: jwk.common.key_id,
        })
    });
    let keys: Vec<PublicKey> = usable.take(KEYS_MAX).collect();
    if keys.is_empty() {
        return Err("the key set has no RSA, EC or Ed25519 key".to_owned());
    }
    Ok(keys)
}

/// Parses a JWT's header. Fails unless the signature algorithm is asymmetric.
pub(crate) fn header(token: &str) -> Result<Header, AccessError> {
    let header =
        jsonwebtoken::decode_header(token).map_err(|_| AccessError::bad("malformed JWT"))?;
    if header.alg.family() == AlgorithmFamily::Hmac {
        return Err(AccessError::bad(
            "the JWT is signed with a shared secret (HMAC); only public-key algorithms are \
             accepted",
        ));
    }
    Ok(header)
}

/// Verifies a JWT and returns its claims. The token must be signed by one of `keys`, match `issuer` and `audience`, and
/// be currently valid.
pub(crate) fn verify<'k, C: DeserializeOwned>(
    token: &str,
    keys: impl IntoIterator<Item = &'k DecodingKey>,
    issuer: &str,
    audience: &str,
) -> Result<C, AccessError> {
    use jsonwebtoken::errors::ErrorKind as Kind;

    let mut validation = Validation::new(header(token)?.alg);
    validation.leeway = LEEWAY_SECONDS;
    validation.validate_nbf = true;
    validation.set_issuer(&[issuer]);
    validation.set_audience(&[audience]);
    validation.set_required_spec_claims(&["exp", "iss", "aud"]);
    for key in keys {
        match jsonwebtoken::decode(token, key, &validation) {
            Ok(decoded) => return Ok(decoded.claims),
            Err(error) => match error.kind() {
                Kind::ExpiredSignature
                | Kind::ImmatureSignature
                | Kind::InvalidIssuer
                | Kind::InvalidAudience
                | Kind::MissingRequiredClaim(_) => {
                    return Err(AccessError::bad(format!("invalid JWT: {error}")));
                }
                _ => {}
            },
        }
    }
    Err(AccessError::bad("no trusted key signed the JWT"))
}

/// Deserializes `null` as the default value, because Go programs write an empty list as `null`.
pub(crate) fn or_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
