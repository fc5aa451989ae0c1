//! One ACME order for the cluster: the leader orders and stores the certificate, and every node serves the stored one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use access::vault::Vault;
use instant_acme::{
    Account, AuthorizationStatus, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use metadata::ids::LogIndex;
use metadata::log::MetadataLog;
use metadata::resource::ABSENT;
use runtime::{Clock, Job, Shutdown};
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};
use trust::pem;
use trust::x509::Certificate;

use crate::challenge::Challenges;
use crate::error::TlsError;
use crate::options::{AcmeOptions, ChallengeType};
use crate::server;

const CERTIFICATES: &str = "acme-certificate/";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// CAs limit failed validations to a few an hour.
const RETRY: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(3600));

pub(crate) struct Acme {
    options: AcmeOptions,
    log: Arc<dyn MetadataLog>,
    vault: Vault,
    clock: Clock,
    challenges: Challenges,
    account_name: String,
    certificate_name: String,
}

impl Acme {
    /// Secrets are named by their configuration, so that nodes keep their certificates while a change of it rolls out.
    pub(crate) fn new(
        options: AcmeOptions,
        log: Arc<dyn MetadataLog>,
        vault: Vault,
        clock: Clock,
    ) -> Acme {
        let id = |text: &str| hex::encode(&Sha256::digest(text)[..8]);
        let order = format!("{} {}", options.directory_url, options.domains.join(" "));
        Acme {
            clock,
            account_name: format!("acme-account/{}", id(&options.directory_url)),
            certificate_name: format!("{CERTIFICATES}{}", id(&order)),
            challenges: Challenges::new(log.clone()),
            options,
            log,
            vault,
        }
    }

    /// Never returns.
    pub(crate) async fn run(
        &self,
        work: &Shutdown,
        install: impl Fn(Arc<CertifiedKey>) -> Result<(), TlsError>,
    ) {
        tokio::join!(self.follow(work, install), self.renew(work));
    }

    async fn follow(
        &self,
        work: &Shutdown,
        install: impl Fn(Arc<CertifiedKey>) -> Result<(), TlsError>,
    ) {
        let mut job = Job::new(
            work,
            "acme-load",
            "load the ACME certificate",
            POLL_INTERVAL,
        )
        .retrying(POLL_INTERVAL, POLL_INTERVAL);
        let mut installed = ABSENT;
        loop {
            let load = async {
                let (revision, key) = self.servable()?;
                if let Some(key) = key.filter(|_| revision != installed) {
                    install(key)?;
                    installed = revision;
                    tracing::info!(domains = ?self.options.domains, "loaded the ACME certificate");
                }
                Ok::<_, TlsError>(())
            };
            job.run(load).await;
        }
    }

    /// After a change of domains the previous certificate serves until the leader has ordered the new one.
    fn servable(&self) -> Result<(LogIndex, Option<Arc<CertifiedKey>>), TlsError> {
        let wanted = self.stored(&self.certificate_name)?;
        if wanted.1.is_none()
            && let Some(previous) = self.vault.newest(CERTIFICATES)?
        {
            return self.stored(&previous);
        }
        Ok(wanted)
    }

    fn stored(&self, name: &str) -> Result<(LogIndex, Option<Arc<CertifiedKey>>), TlsError> {
        let slot = self.vault.get(name)?;
        let key = slot.value.map(|text| pair_of(&text));
        Ok((slot.revision, key.transpose()?))
    }

    /// The revision to replace, once two thirds of the certificate's life have passed.
    fn due(&self) -> Option<LogIndex> {
        let (revision, key) = self.stored(&self.certificate_name).ok()?;
        let leaf = key.and_then(|key| Certificate::parse(key.cert.first()?));
        let renew_at = |leaf: Certificate| {
            leaf.not_after_ms - leaf.not_after_ms.saturating_sub(leaf.not_before_ms) / 3
        };
        (leaf.map_or(0, renew_at) <= self.clock.unix_ms()).then_some(revision)
    }

    async fn renew(&self, work: &Shutdown) {
        // A short loss of the quorum must not cancel an order, which counts against the CA's limits.
        let log = self.log.clone();
        let mut job = Job::new(work, "acme", "order a certificate", POLL_INTERVAL)
            .on_leader(move || log.is_leader())
            .retrying(RETRY.0, RETRY.1);
        loop {
            job.run(self.renew_if_due()).await;
        }
    }

    async fn renew_if_due(&self) -> Result<(), TlsError> {
        // A new leader may not have applied its predecessor's certificate yet.
        while self.due().is_some()
            && self
                .log
                .barrier(Instant::now() + BARRIER_TIMEOUT)
                .await
                .is_err()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let Some(revision) = self.due() else {
            return Ok(());
        };
        let outcome = tokio::time::timeout(ORDER_TIMEOUT, Box::pin(self.order(revision))).await;
        if let Err(error) = self.challenges.clear().await {
            tracing::debug!(%error, "failed to remove ACME challenges");
        }
        outcome.map_err(|_| TlsError::Acme("timed out".to_owned()))??;
        self.due().map_or(Ok(()), |_| {
            Err(TlsError::unusable(
                "it is due for renewal already; check this node's clock",
            ))
        })
    }

    async fn order(&self, replaced: LogIndex) -> Result<(), TlsError> {
        let identifiers: Vec<_> = self
            .options
            .domains
            .iter()
            .cloned()
            .map(Identifier::Dns)
            .collect();
        let account = self.account().await?;
        let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;
        self.authorize(&mut order).await?;
        let retries = RetryPolicy::new().timeout(ORDER_TIMEOUT);
        if order.poll_ready(&retries).await? != OrderStatus::Ready {
            return Err(TlsError::Acme(failures(&mut order).await?));
        }
        let key = order.finalize().await?;
        let text = key + &order.poll_certificate(&retries).await?;
        pair_of(text.as_bytes())?;
        self.vault
            .put(&self.certificate_name, text.as_bytes(), replaced, "")
            .await?;
        tracing::info!(domains = ?self.options.domains, "ordered a certificate");
        Ok(())
    }

    async fn authorize(&self, order: &mut Order) -> Result<(), TlsError> {
        let kind = match self.options.challenge {
            ChallengeType::TlsAlpn => instant_acme::ChallengeType::TlsAlpn01,
            ChallengeType::Http => instant_acme::ChallengeType::Http01,
        };
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let mut challenge = authorization
                .challenge(kind.clone())
                .ok_or_else(|| TlsError::Acme(format!("the CA does not offer {kind:?}")))?;
            let (domain, response) = (
                challenge.identifier().to_string(),
                challenge.key_authorization(),
            );
            self.challenges.publish(&domain, response.as_str()).await?;
            challenge.set_ready().await?;
        }
        Ok(())
    }

    async fn account(&self) -> Result<Account, TlsError> {
        let builder = match &self.options.ca_file {
            Some(path) => Account::builder_with_root(path)?,
            None => public_client()?,
        };
        let slot = self.vault.get(&self.account_name)?;
        if let Some(credentials) = slot
            .value
            .and_then(|json| serde_json::from_slice(&json).ok())
        {
            return Ok(builder.from_credentials(credentials).await?);
        }
        let contact = self
            .options
            .email
            .as_ref()
            .map(|email| format!("mailto:{email}"));
        let wanted = NewAccount {
            contact: &Vec::from_iter(contact.as_deref()),
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = builder
            .create(&wanted, self.options.directory_url.clone(), None)
            .await?;
        let json = serde_json::to_vec(&credentials).map_err(TlsError::unusable)?;
        self.vault
            .put(&self.account_name, &json, slot.revision, "")
            .await?;
        Ok(account)
    }
}

/// What the CA says about the challenges that it could not validate.
async fn failures(order: &mut Order) -> Result<String, TlsError> {
    let mut text = "the CA rejected the order".to_owned();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        for challenge in &authorization.refresh().await?.challenges {
            text.extend(challenge.error.iter().map(|problem| format!(": {problem}")));
        }
    }
    Ok(text)
}

/// A key and its chain, as they are stored.
fn pair_of(text: &[u8]) -> Result<Arc<CertifiedKey>, TlsError> {
    server::pair(pem::certificates(text)?, pem::private_key(text)?)
}

/// The library's own client needs the system's CAs, which the container image does not have.
fn public_client() -> Result<instant_acme::AccountBuilder, TlsError> {
    let roots = rustls::RootCertStore::from_iter(trust::web::anchors(&[]));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(TlsError::unusable)?;
    let tls = tls.with_root_certificates(roots).with_no_client_auth();
    let connector = hyper_rustls::HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_only()
        .enable_http1()
        .build();
    let client = hyper_util::client::legacy::Client::builder(hyper_util::rt::TokioExecutor::new());
    Ok(Account::builder_with_http(Box::new(
        client.build(connector),
    )))
}
