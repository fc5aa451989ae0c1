//! Verifies tokens issued by an external token server. That server decides which access each token allows.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use trust::x509::{self, Certificate};

use crate::error::{AccessError, SourceError};
use crate::files::FileContents;
use crate::jwt::{self, PublicKey};
use crate::options::TokenServerOptions;
use crate::scope::Scope;

const CHAIN_MAX: usize = 8;

#[derive(Deserialize)]
pub(crate) struct Claims {
    #[serde(default)]
    pub(crate) sub: String,
    pub(crate) exp: u64,
    #[serde(default, deserialize_with = "jwt::or_empty")]
    pub(crate) access: Vec<Scope>,
}

pub(crate) struct TokenServer {
    options: TokenServerOptions,
    certificates: Vec<CertificateDer<'static>>,
    keys: Vec<PublicKey>,
}

impl TokenServer {
    pub(crate) fn new(
        options: &TokenServerOptions,
        files: &FileContents,
    ) -> Result<TokenServer, SourceError> {
        let certificates = options
            .certificates_file
            .as_deref()
            .map(|path| files.certificates(path));
        let keys = options.jwks_file.as_deref().map(|path| {
            jwt::key_set(&files.read(path)?).map_err(|error| SourceError::malformed(path, error))
        });
        Ok(TokenServer {
            options: options.clone(),
            certificates: certificates.transpose()?.unwrap_or_default(),
            keys: keys.transpose()?.unwrap_or_default(),
        })
    }

    /// Verifies a token and returns its claims. Every configured key is tried, because token servers differ in how they
    /// compute key IDs.
    pub(crate) fn verify(&self, token: &str) -> Result<Claims, AccessError> {
        let header = jwt::header(token)?;
        let chain = header.x5c.iter().flatten().take(CHAIN_MAX);
        let chain: Vec<CertificateDer<'_>> = chain
            .flat_map(|text| STANDARD.decode(text))
            .map(Into::into)
            .collect();
        let leaf = chain
            .first()
            .filter(|_| x509::chains_to(&chain, &self.certificates));
        let certified = leaf
            .into_iter()
            .chain(&self.certificates)
            .filter_map(|der| {
                let key = Certificate::parse(der)?.public_key;
                match header.alg.family() {
                    AlgorithmFamily::Rsa => Some(DecodingKey::from_rsa_der(&key)),
                    AlgorithmFamily::Ec => Some(DecodingKey::from_ec_der(&key)),
                    AlgorithmFamily::Ed if key.len() == 32 => Some(DecodingKey::from_ed_der(&key)),
                    _ => None,
                }
            });
        let certified: Vec<DecodingKey> = certified.collect();
        let keys = certified.iter().chain(self.keys.iter().map(|key| &key.key));
        jwt::verify(token, keys, &self.options.issuer, &self.options.service)
    }
}
