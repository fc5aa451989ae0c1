//! Sends POST requests to a webhook's URL, signed according to the Standard Webhooks specification.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use metadata::resource::Invalid;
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
pub(crate) enum DeliveryError {
    #[error("the endpoint responded with {0}")]
    Status(StatusCode),
    #[error("{0}")]
    Transport(String),
    #[error(
        "its secret cannot be read with this cluster's key; add the webhook again with --replace"
    )]
    NoSecret,
    #[error("its host is no longer allowed for the webhooks of teams")]
    HostNotAllowed,
    #[error(transparent)]
    Invalid(#[from] Invalid),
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
        Some((name, HeaderValue::try_from(value.trim()).ok()?))
            .filter(|_| !is_ours && lines.len() <= HEADERS_MAX)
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

impl Endpoint {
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

    pub(crate) async fn post(&self, message: &Message, now_ms: u64) -> Result<(), DeliveryError> {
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
        match request.body(message.body.clone()).send().await?.status() {
            status if status.is_success() => Ok(()),
            status => Err(DeliveryError::Status(status)),
        }
    }
}
