//! Sends POST requests to a webhook's URL, signed according to the Standard Webhooks specification.

use std::time::Duration;

use access::vault::Vault;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use metadata::resource::{Invalid, Stored};
use metadata::view::ViewError;
use prost::Message as _;
use proto::resource::{Webhook, WebhookSecret};
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Client, StatusCode, Url};
use sha2::Sha256;
use trust::web::CertificateDer;

use crate::envelope::Message;

const TIMEOUT: Duration = Duration::from_secs(10);
const URL_MAX_BYTES: usize = 2048;
const HEADERS_MAX: usize = 32;
const RESERVED_HEADERS: [&str; 5] = [
    "host",
    "content-length",
    "content-type",
    "transfer-encoding",
    "connection",
];

/// The error of a failed delivery. Its text is stored and displayed, so it must not contain the full URL or the
/// response body.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    /// The response's status was not 2xx.
    #[error("the endpoint responded with {0}")]
    Status(StatusCode),
    /// The response's status was not 2xx, and the response asks for a pause.
    #[error("the endpoint responded with {0}")]
    RetryAfter(StatusCode, Duration),
    /// The request got no response.
    #[error("{0}")]
    Transport(String),
    /// The webhook's URL and signing key cannot be decrypted.
    #[error(
        "its secret cannot be read with this cluster's key; add the webhook again with --replace"
    )]
    NoSecret,
    /// The webhook belongs to a team, and its host is not on the allowlist.
    #[error("its host is no longer allowed for the webhooks of teams")]
    HostNotAllowed,
    /// The stored definition is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The replicated state cannot be read.
    #[error(transparent)]
    View(#[from] ViewError),
}

impl DeliveryError {
    /// Returns the status of the response, if there was one.
    pub(crate) fn status(&self) -> Option<StatusCode> {
        match self {
            DeliveryError::Status(status) | DeliveryError::RetryAfter(status, _) => Some(*status),
            _ => None,
        }
    }
}

impl From<reqwest::Error> for DeliveryError {
    fn from(error: reqwest::Error) -> DeliveryError {
        DeliveryError::Transport(trust::web::describe(&error.without_url()))
    }
}

fn parse_url(text: &str) -> Result<Url, Invalid> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && text.len() <= URL_MAX_BYTES);
    url.ok_or_else(|| {
        Invalid(format!(
            "a webhook needs an http or https URL of at most {URL_MAX_BYTES} bytes"
        ))
    })
}

/// Returns the URL's origin for display. The path is omitted, because many services put a secret in it.
pub(crate) fn displayed(text: &str) -> Result<String, Invalid> {
    Ok(parse_url(text)?.origin().ascii_serialization())
}

pub(crate) fn authorities(webhook: &Webhook) -> Result<Vec<CertificateDer<'static>>, Invalid> {
    if webhook.ca_pem.is_empty() {
        return Ok(Vec::new());
    }
    trust::pem::certificates(webhook.ca_pem.as_bytes())
        .map_err(|error| Invalid(format!("invalid CA: {error}")))
}

fn parse_headers(lines: &[String]) -> Result<HeaderMap, Invalid> {
    let parse = |line: &String| {
        let (name, value) = line.split_once(':')?;
        let name = HeaderName::try_from(name.trim()).ok()?;
        let is_ours =
            RESERVED_HEADERS.contains(&name.as_str()) || name.as_str().starts_with("webhook-");
        let value = HeaderValue::try_from(value.trim()).ok()?;
        (!is_ours && lines.len() <= HEADERS_MAX).then_some((name, value))
    };
    // The error does not quote the invalid header, because the header may contain a token.
    let message = || {
        Invalid(format!(
            "invalid webhook headers: give at most {HEADERS_MAX} headers, each as \"Name: \
             value\". These names are reserved: webhook-*, {}",
            RESERVED_HEADERS.join(", ")
        ))
    };
    lines
        .iter()
        .map(parse)
        .collect::<Option<_>>()
        .ok_or_else(message)
}

/// Validates a webhook's URL and headers, and returns them as a secret together with a new random signing key.
pub fn new_secret(url: &str, headers: &[String]) -> Result<WebhookSecret, Invalid> {
    parse_headers(headers)?;
    Ok(WebhookSecret {
        url: parse_url(url)?.into(),
        key: rand::random::<[u8; 32]>().to_vec().into(),
        headers: headers.to_vec(),
    })
}

/// Formats the signing key as `whsec_...`, the form that Standard Webhooks libraries expect.
pub fn signing_secret(secret: &WebhookSecret) -> String {
    format!("whsec_{}", STANDARD.encode(&secret.key))
}

pub(crate) struct Endpoint {
    client: Client,
    url: Url,
    signer: Hmac<Sha256>,
}

/// Returns the name under which a webhook's secret is stored in the vault.
pub fn secret_name(name: &str) -> String {
    format!("webhook/{name}")
}

impl Endpoint {
    /// Creates the endpoint of a webhook, with the URL, headers and signing key from the vault.
    pub(crate) fn of(webhook: &Stored<Webhook>, vault: &Vault) -> Result<Endpoint, DeliveryError> {
        let slot = vault.get(&secret_name(&webhook.name)).ok();
        let secret = slot.and_then(|slot| WebhookSecret::decode(slot.value?.as_slice()).ok());
        Endpoint::new(&webhook.body, &secret.ok_or(DeliveryError::NoSecret)?)
    }

    pub(crate) fn new(
        webhook: &Webhook,
        secret: &WebhookSecret,
    ) -> Result<Endpoint, DeliveryError> {
        let client = trust::web::client(&authorities(webhook)?).timeout(TIMEOUT);
        Ok(Endpoint {
            client: client
                .default_headers(parse_headers(&secret.headers)?)
                .build()?,
            url: parse_url(&secret.url)?,
            signer: Hmac::new_from_slice(&secret.key).map_err(|_| DeliveryError::NoSecret)?,
        })
    }

    pub(crate) async fn post(
        &self,
        message: &Message,
        now_ms: u64,
    ) -> Result<StatusCode, DeliveryError> {
        let timestamp = now_ms / 1000;
        let signer = self
            .signer
            .clone()
            .chain_update(format!("{}.{timestamp}.", message.id));
        let signature = STANDARD.encode(signer.chain_update(&message.body).finalize().into_bytes());
        let request = self
            .client
            .post(self.url.clone())
            .header(CONTENT_TYPE, message.content_type)
            .header("webhook-id", &message.id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", format!("v1,{signature}"));
        let response = request.body(message.body.clone()).send().await?;
        match (
            response.status(),
            trust::web::retry_after(response.headers()),
        ) {
            (status, _) if status.is_success() => Ok(status),
            (status, Some(pause)) => Err(DeliveryError::RetryAfter(status, pause)),
            (status, None) => Err(DeliveryError::Status(status)),
        }
    }
}
