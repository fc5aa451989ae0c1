//! Obtains one ACME certificate for the whole cluster. The leader orders it and stores it in the replicated state, and
//! every node serves it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use access::vault::Vault;
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, Identifier, NewAccount, NewOrder, Order,
    OrderStatus, RetryPolicy,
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
use crate::{acme_client, renewal, server};

const CERTIFICATES: &str = "acme-certificate/";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// The minimum and maximum delay before a failed order is retried. The delays are long because CAs allow only a few
/// failed validations per hour.
const RETRY: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(3600));

/// The renewal window that the CA suggests (ARI). Only the leader fetches it.
struct Advice {
    /// The revision of the stored certificate to which `window` applies.
    revision: LogIndex,
    window: Option<Range<u64>>,
    next_poll: tokio::time::Instant,
}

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
    /// Creates the ACME client. The certificate is stored under a hash of the CA's URL and the domains. While a
    /// configuration change rolls out, each node therefore keeps the certificate that matches its own configuration.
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

    /// Keeps this node's certificate up to date, and renews it while this node is the leader. Runs forever.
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

    /// Returns the certificate to serve and its revision. After the domains have changed, this is the previous
    /// certificate until the leader has ordered a new one.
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

    /// Checks whether a new certificate must be ordered. If the stored certificate is missing or due for renewal,
    /// returns the revision that the new certificate must replace. Returns `None` if no renewal is due, or if the
    /// stored certificate cannot be read.
    fn due(&self, advice: &Advice) -> Option<LogIndex> {
        let (revision, key) = self.stored(&self.certificate_name).ok()?;
        let leaf = key.and_then(|key| Certificate::parse(key.cert.first()?));
        let window = advice
            .window
            .clone()
            .filter(|_| advice.revision == revision);
        let renew_at = leaf.map_or(0, |leaf| renewal::time_ms(&leaf, window));
        (renew_at <= self.clock.unix_ms()).then_some(revision)
    }

    fn identifier(&self) -> Option<(LogIndex, CertificateIdentifier<'static>)> {
        let (revision, key) = self.stored(&self.certificate_name).ok()?;
        let id = CertificateIdentifier::try_from(key?.cert.first()?)
            .ok()?
            .into_owned();
        Some((revision, id))
    }

    /// Fetches the CA's suggested renewal window when the next poll is due. Errors are not returned, because they must
    /// not delay a renewal that the certificate's own dates require.
    async fn update(&self, advice: &mut Advice) {
        if advice.next_poll > tokio::time::Instant::now() {
            return;
        }
        let Some((revision, id)) = self.identifier() else {
            return;
        };
        let mut pause = renewal::PAUSE;
        let Ok(Some(account)) = self.stored_account().await else {
            advice.next_poll = tokio::time::Instant::now() + pause;
            return;
        };
        match account.renewal_info(&id).await {
            Ok((info, retry_after)) => {
                let window = info.suggested_window;
                let [start, end] = [window.start, window.end]
                    .map(|time| u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000);
                (advice.revision, advice.window) = (revision, Some(start..end));
                pause = retry_after.clamp(renewal::POLL.0, renewal::POLL.1);
            }
            Err(instant_acme::Error::Unsupported(_)) => pause = renewal::POLL.1,
            Err(error) => tracing::warn!(%error, "failed to get the CA's renewal information"),
        }
        advice.next_poll = tokio::time::Instant::now() + pause;
    }

    async fn renew(&self, work: &Shutdown) {
        // Require only leadership, not a quorum. A brief loss of quorum must not cancel an order, because each order
        // counts against the CA's rate limits.
        let log = self.log.clone();
        let mut job = Job::new(work, "acme", "order a certificate", POLL_INTERVAL)
            .on_leader(move || log.is_leader())
            .retrying(RETRY.0, RETRY.1);
        let mut advice = Advice {
            revision: ABSENT,
            window: None,
            next_poll: tokio::time::Instant::now(),
        };
        loop {
            job.run(self.renew_if_due(&mut advice)).await;
        }
    }

    async fn renew_if_due(&self, advice: &mut Advice) -> Result<(), TlsError> {
        Box::pin(self.update(advice)).await;
        // Catch up with the log before ordering, because the previous leader may already have stored a new certificate.
        while self.due(advice).is_some()
            && self
                .log
                .barrier(runtime::now() + BARRIER_TIMEOUT)
                .await
                .is_err()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let Some(revision) = self.due(advice) else {
            return Ok(());
        };
        let outcome = tokio::time::timeout(ORDER_TIMEOUT, Box::pin(self.order(revision))).await;
        if let Err(error) = self.challenges.clear().await {
            tracing::debug!(%error, "failed to remove ACME challenges");
        }
        outcome.map_err(|_| TlsError::Acme("timed out".to_owned()))??;
        advice.next_poll = tokio::time::Instant::now() + renewal::PAUSE;
        self.due(advice).map_or(Ok(()), |_| {
            Err(TlsError::unusable(
                "the newly ordered certificate is due for renewal already; check this node's clock",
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
        let mut ordered = None;
        if let Some(account) = self.stored_account().await? {
            let previous = self.identifier().map(|(_, id)| id);
            match new_order(&account, &identifiers, previous).await {
                Err(error) if is_gone(&error) => {
                    tracing::warn!(%error, "the CA no longer knows the account; registering again");
                }
                outcome => ordered = Some(outcome?),
            }
        }
        let mut order = match ordered {
            Some(order) => order,
            None => new_order(&self.register().await?, &identifiers, None).await?,
        };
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

    async fn stored_account(&self) -> Result<Option<Account>, TlsError> {
        let stored = self.vault.get(&self.account_name)?.value;
        let Some(credentials) = stored.and_then(|json| serde_json::from_slice(&json).ok()) else {
            return Ok(None);
        };
        let builder = acme_client::builder(self.options.ca_file.as_deref())?;
        Ok(Some(builder.from_credentials(credentials).await?))
    }

    async fn register(&self) -> Result<Account, TlsError> {
        let builder = acme_client::builder(self.options.ca_file.as_deref())?;
        let slot = self.vault.get(&self.account_name)?;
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

/// Builds an error message from the CA's reasons for each failed challenge.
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

/// Parses a stored private key and certificate chain from PEM.
fn pair_of(text: &[u8]) -> Result<Arc<CertifiedKey>, TlsError> {
    server::pair(pem::certificates(text)?, pem::private_key(text)?)
}

/// Returns true if the error means that the CA has lost or deactivated the account.
fn is_gone(error: &instant_acme::Error) -> bool {
    let instant_acme::Error::Api(problem) = error else {
        return false;
    };
    let kind = problem.r#type.as_deref().unwrap_or_default();
    matches!(
        kind.strip_prefix("urn:ietf:params:acme:error:"),
        Some("accountDoesNotExist" | "unauthorized")
    )
}

/// Creates an order that names the certificate to be replaced, so that the order is exempt from the CA's rate limits.
/// If the CA refuses that order, falls back to a plain order. The CA refuses if the certificate was already replaced,
/// or was issued to a different account.
async fn new_order(
    account: &Account,
    identifiers: &[Identifier],
    replaced: Option<CertificateIdentifier<'static>>,
) -> Result<Order, instant_acme::Error> {
    if let Some(id) = replaced
        && let Ok(order) = account
            .new_order(&NewOrder::new(identifiers).replaces(id))
            .await
    {
        return Ok(order);
    }
    account.new_order(&NewOrder::new(identifiers)).await
}
