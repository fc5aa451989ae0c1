//! Pending ACME challenges. They are replicated, because the CA may reach any node.

use std::sync::Arc;
use std::time::Duration;

use metadata::log::{self, MetadataLog};
use metadata::resource::{self, Kind, Stored};
use proto::resource::AcmeChallenge;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::crypto::aws_lc_rs::sign;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};

use crate::error::TlsError;

/// The ALPN name of TLS-ALPN-01.
pub(crate) const PROTOCOL: &[u8] = b"acme-tls/1";
const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Challenges {
    log: Arc<dyn MetadataLog>,
}

impl Kind for Challenges {
    type Body = AcmeChallenge;
    const NAME: &'static str = "acme-challenge";

    fn redact(body: AcmeChallenge) -> AcmeChallenge {
        body
    }
}

impl Challenges {
    pub(crate) fn new(log: Arc<dyn MetadataLog>) -> Challenges {
        Challenges { log }
    }

    pub(crate) async fn publish(
        &self,
        domain: &str,
        key_authorization: &str,
    ) -> Result<(), TlsError> {
        let key_authorization = key_authorization.to_owned();
        let command =
            resource::put::<Challenges>(domain, AcmeChallenge { key_authorization }, None)?;
        self.log
            .propose(command, "", runtime::now() + TIMEOUT)
            .await?;
        Ok(())
    }

    pub(crate) async fn clear(&self) -> Result<(), TlsError> {
        for pending in self.pending().await? {
            let command = resource::delete::<Challenges>(&pending.name, Some(pending.revision));
            self.log
                .propose(command, "", runtime::now() + TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Returns the pending challenges with a linearizable read, because the CA may connect before this node has applied
    /// a new challenge.
    async fn pending(&self) -> Result<Vec<Stored<AcmeChallenge>>, TlsError> {
        self.log.barrier(runtime::now() + TIMEOUT).await?;
        Ok(log::read(&*self.log, |view| {
            resource::list::<Challenges>(view, "", None, usize::MAX)
        })?)
    }

    pub(crate) async fn by_token(&self, token: &str) -> Option<String> {
        let pending = self.pending().await.ok()?.into_iter();
        let mut responses = pending.map(|stored| stored.body.key_authorization);
        responses.find(|response| response.split('.').next() == Some(token))
    }

    /// Builds the self-signed certificate that answers the TLS-ALPN-01 challenge for `domain` (RFC 8737, section 3).
    pub(crate) async fn certificate(&self, domain: &str) -> Result<Arc<CertifiedKey>, TlsError> {
        let pending = self
            .pending()
            .await?
            .into_iter()
            .find(|stored| stored.name == domain);
        let pending =
            pending.ok_or_else(|| TlsError::Acme("no challenge is pending".to_owned()))?;
        let key = KeyPair::generate().map_err(TlsError::unusable)?;
        let mut wanted = CertificateParams::new([pending.name]).map_err(TlsError::unusable)?;
        let digest = Sha256::digest(pending.body.key_authorization);
        wanted.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
        let certificate = wanted.self_signed(&key).map_err(TlsError::unusable)?;
        let key = sign::any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into());
        Ok(Arc::new(CertifiedKey::new(
            vec![certificate.into()],
            key.map_err(TlsError::unusable)?,
        )))
    }
}
