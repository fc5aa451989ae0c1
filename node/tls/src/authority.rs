//! The cluster's own CA, which issues the HTTPS certificates that registry clients see.
//!
//! The CA is stored encrypted in the replicated state, so it survives a rotation of the cluster secret. Unlike the CA
//! for connections between nodes, it uses P-256 instead of Ed25519, because browsers reject Ed25519.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use access::vault::{AUTHORITIES, Slot, Vault};
use metadata::log::MetadataLog;
use metadata::resource::ABSENT;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use runtime::{Job, Shutdown};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use trust::pem;

use crate::error::TlsError;
use crate::server;

const OVERLAP: &str = "tls-ca/previous";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(86_400);
const LIFETIME_DAYS: u32 = 90;
const RENEW_AFTER_DAYS: u32 = 30;

/// Reads, creates and rotates the cluster's CA for HTTPS certificates.
#[derive(Clone)]
pub struct Authority(pub Vault);

/// The previous CA during a rotation. It keeps issuing certificates for a while, so that clients have time to trust the
/// new CA.
#[derive(Deserialize, Serialize)]
struct Overlap {
    /// The certificate of the new CA. The `Overlap` record is written before the new CA, and only takes effect once the
    /// stored CA matches this certificate.
    successor: String,
    key: String,
    /// The old CA's certificate, signed by the new CA. Clients that trust only the new CA need it.
    cross_certificate: String,
    until_unix_ms: u64,
}

impl Authority {
    /// Returns the first CA slot that is either empty or can be decrypted. Earlier slots hold CAs that were encrypted
    /// with a different secret, for example before a restore. They are kept so that `--old-secret-file` can recover
    /// them.
    fn slot(&self) -> Result<(u32, Slot), TlsError> {
        let mut number = 0_u32;
        loop {
            let slot = self.0.get(&format!("{AUTHORITIES}{number}"))?;
            if slot.value.is_some() || slot.revision == ABSENT {
                return Ok((number, slot));
            }
            number += 1;
        }
    }

    /// Returns the CA certificate in PEM, or `None` if the cluster has no CA or cannot decrypt it.
    pub fn certificate(&self) -> Result<Option<String>, TlsError> {
        self.slot()?
            .1
            .value
            .map(|stored| Ok(decode(&stored)?.0))
            .transpose()
    }

    /// Whether the cluster has a CA that this node's secret does not decrypt.
    pub fn is_lost(&self) -> Result<bool, TlsError> {
        self.slot()
            .map(|(number, slot)| number > 0 && slot.value.is_none())
    }

    /// Creates or replaces the CA, and returns its certificate.
    pub async fn create(&self, principal: &str) -> Result<String, TlsError> {
        self.rotate(None, principal).await
    }

    /// Replaces the CA and returns the new certificate. If `until_unix_ms` is given, clients may trust either the old
    /// or the new CA until then.
    pub async fn rotate(
        &self,
        until_unix_ms: Option<u64>,
        principal: &str,
    ) -> Result<String, TlsError> {
        let (number, slot) = self.slot()?;
        let key = KeyPair::generate().map_err(TlsError::unusable)?;
        let mut own = parameters(&key);
        // Allow one intermediate certificate, so that this CA can cross-sign the previous CA.
        own.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        let certificate = own.self_signed(&key).map_err(TlsError::unusable)?.pem();
        if let Some((stored, until_unix_ms)) = slot.value.zip(until_unix_ms) {
            let old_key = decode(&stored)?.1;
            let overlap = Overlap {
                successor: certificate.clone(),
                cross_certificate: cross_sign(&old_key, &key, until_unix_ms)
                    .map_err(TlsError::unusable)?,
                key: old_key,
                until_unix_ms,
            };
            let stored = serde_json::to_vec(&overlap).map_err(TlsError::unusable)?;
            self.0
                .put(OVERLAP, &stored, self.0.get(OVERLAP)?.revision, principal)
                .await?;
        }
        let stored =
            serde_json::to_vec(&(&certificate, key.serialize_pem())).map_err(TlsError::unusable)?;
        self.0
            .put(
                &format!("{AUTHORITIES}{number}"),
                &stored,
                slot.revision,
                principal,
            )
            .await?;
        Ok(certificate)
    }

    fn overlap(&self, now_ms: u64) -> Result<Option<Overlap>, TlsError> {
        let Some(stored) = self.0.get(OVERLAP)?.value else {
            return Ok(None);
        };
        let overlap: Overlap = serde_json::from_slice(&stored).map_err(TlsError::unusable)?;
        let is_active = now_ms < overlap.until_unix_ms
            && self.certificate()?.as_ref() == Some(&overlap.successor);
        Ok(is_active.then_some(overlap))
    }

    /// Returns the Unix time until which clients may still trust the previous CA, or `None` if no rotation is in
    /// progress.
    pub fn overlap_end_ms(&self, now_ms: u64) -> Result<Option<u64>, TlsError> {
        Ok(self.overlap(now_ms)?.map(|overlap| overlap.until_unix_ms))
    }

    /// Returns the CA key that currently issues certificates, and the chain to send with them, both in PEM.
    fn issuer(&self, now_ms: u64) -> Result<Option<(String, String)>, TlsError> {
        // Read the CA before the overlap record. They are written in the opposite order, so a new CA is never seen
        // without its record.
        let Some(stored) = self.slot()?.1.value else {
            return Ok(None);
        };
        Ok(Some(match self.overlap(now_ms)? {
            Some(overlap) => (overlap.key, overlap.cross_certificate),
            None => (decode(&stored)?.1, String::new()),
        }))
    }

    /// Issues this node's certificate for `hosts` and renews it when needed. Runs forever.
    pub(crate) async fn run(
        &self,
        hosts: &[String],
        log: &dyn MetadataLog,
        work: &Shutdown,
        install: impl Fn(Arc<CertifiedKey>) -> Result<(), TlsError>,
    ) {
        let mut job = Job::new(
            work,
            "tls-issue",
            "issue this node's certificate",
            POLL_INTERVAL,
        )
        .retrying(POLL_INTERVAL, BARRIER_TIMEOUT);
        let mut issued = (None, work.clock().wall());
        loop {
            let renew = async {
                let (issuer, now) = (self.issuer(work.clock().unix_ms())?, work.clock().wall());
                let is_fresh = issued.0 == issuer
                    && now
                        .duration_since(issued.1)
                        .is_ok_and(|age| age < DAY * RENEW_AFTER_DAYS);
                match &issuer {
                    Some((key, chain)) if !is_fresh => {
                        let text = issue(key, hosts, now).map_err(TlsError::unusable)? + chain;
                        install(server::pair(
                            pem::certificates(text.as_bytes())?,
                            pem::private_key(text.as_bytes())?,
                        )?)?;
                        issued = (issuer, now);
                    }
                    // The leader creates the first CA. If a CA exists but cannot be decrypted, only an operator may
                    // replace it, because clients still trust that CA.
                    None if log.is_leader() && !self.is_lost()? => {
                        log.barrier(runtime::now() + BARRIER_TIMEOUT).await?;
                        if self.certificate()?.is_none() && !self.is_lost()? {
                            self.create("").await?;
                        }
                    }
                    _ => {}
                }
                Ok::<_, TlsError>(())
            };
            job.run(renew).await;
        }
    }
}

fn cross_sign(old_key: &str, signer: &KeyPair, until_unix_ms: u64) -> Result<String, rcgen::Error> {
    let old_key = KeyPair::from_pem(old_key)?;
    let mut cross = parameters(&old_key);
    // Add a day of validity for clients whose clocks are ahead.
    cross.not_after = (SystemTime::UNIX_EPOCH + Duration::from_millis(until_unix_ms) + DAY).into();
    cross.use_authority_key_identifier_extension = true;
    Ok(cross
        .signed_by(&old_key, &Issuer::new(parameters(signer), signer))?
        .pem())
}

/// Decodes a stored CA into its certificate and private key, both in PEM.
fn decode(stored: &[u8]) -> Result<(String, String), TlsError> {
    serde_json::from_slice(stored).map_err(TlsError::unusable)
}

fn parameters(key: &KeyPair) -> CertificateParams {
    let mut own = CertificateParams::default();
    let name = format!(
        "Argosy registry CA {}",
        hex::encode(&Sha256::digest(key.public_key_raw())[..8])
    );
    own.distinguished_name.push(DnType::CommonName, name);
    own.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    own.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    own
}

/// Generates a key and issues a certificate for `hosts`. Returns both in one PEM string.
fn issue(authority_key: &str, hosts: &[String], now: SystemTime) -> Result<String, rcgen::Error> {
    let (signer, key) = (KeyPair::from_pem(authority_key)?, KeyPair::generate()?);
    let mut leaf = CertificateParams::new(hosts)?;
    leaf.distinguished_name
        .push(DnType::CommonName, "Argosy node");
    (leaf.not_before, leaf.not_after) = ((now - DAY).into(), (now + DAY * LIFETIME_DAYS).into());
    leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    leaf.use_authority_key_identifier_extension = true;
    Ok(key.serialize_pem()
        + &leaf
            .signed_by(&key, &Issuer::new(parameters(&signer), signer))?
            .pem())
}
