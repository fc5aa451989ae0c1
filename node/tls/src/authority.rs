//! The cluster's own CA for clients. It is stored in the vault, so it outlasts a rotation of the cluster secret, and it uses
//! P-256, since browsers reject the Ed25519 of the CA between nodes.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use access::vault::{AUTHORITIES, Slot, Vault};
use metadata::log::MetadataLog;
use metadata::resource::ABSENT;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use runtime::{Job, Shutdown};
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};
use trust::pem;

use crate::error::TlsError;
use crate::server;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(86_400);
const LIFETIME_DAYS: u32 = 90;
const RENEW_AFTER_DAYS: u32 = 30;

/// Reads and creates the CA.
#[derive(Clone)]
pub struct Authority(pub Vault);

impl Authority {
    /// The first that is readable or free. A restore under another secret keeps the old CA, for `--old-secret-file`.
    fn slot(&self) -> Result<(String, Slot), TlsError> {
        let mut number = 0_u32;
        loop {
            let name = format!("{AUTHORITIES}{number}");
            let slot = self.0.get(&name)?;
            if slot.value.is_some() || slot.revision == ABSENT {
                return Ok((name, slot));
            }
            number += 1;
        }
    }

    /// In PEM; `None` if the cluster has no CA.
    pub fn certificate(&self) -> Result<Option<String>, TlsError> {
        self.slot()?
            .1
            .value
            .map(|stored| Ok(decode(&stored)?.0))
            .transpose()
    }

    /// Creates or replaces the CA, and returns its certificate.
    pub async fn create(&self, principal: &str) -> Result<String, TlsError> {
        let ((name, slot), key) = (
            self.slot()?,
            KeyPair::generate().map_err(TlsError::unusable)?,
        );
        let certificate = parameters(&key)
            .self_signed(&key)
            .map_err(TlsError::unusable)?
            .pem();
        let stored =
            serde_json::to_vec(&(&certificate, key.serialize_pem())).map_err(TlsError::unusable)?;
        self.0.put(&name, &stored, slot.revision, principal).await?;
        Ok(certificate)
    }

    /// Keeps this node supplied with a certificate for `hosts`. Never returns.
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
        let mut issued = (ABSENT, SystemTime::now());
        loop {
            let renew = async {
                let (slot, now) = (self.slot()?.1, SystemTime::now());
                let is_fresh = issued.0 == slot.revision
                    && issued
                        .1
                        .elapsed()
                        .is_ok_and(|age| age < DAY * RENEW_AFTER_DAYS);
                match slot.value {
                    Some(stored) if !is_fresh => {
                        let text =
                            issue(&decode(&stored)?.1, hosts, now).map_err(TlsError::unusable)?;
                        install(server::pair(
                            pem::certificates(text.as_bytes())?,
                            pem::private_key(text.as_bytes())?,
                        )?)?;
                        issued = (slot.revision, now);
                    }
                    None if log.is_leader() => {
                        log.barrier(Instant::now() + BARRIER_TIMEOUT).await?;
                        if self.certificate()?.is_none() {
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

/// The certificate and its key.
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

/// A new key and its certificate, in PEM.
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
