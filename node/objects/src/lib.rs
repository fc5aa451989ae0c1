//! The client for S3, Google Cloud Storage and Azure, used both for blob storage and for backups (see design decision
//! 56).
//!
//! It resolves the settings, times out requests that make no progress, and distinguishes the failure of one object from
//! a failure of the whole store. This crate must not depend on what the objects contain.

mod failure;
mod http_client;
mod read;
mod settings;
mod transport;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{BackoffConfig, ClientOptions, Error, ObjectStore, Result, RetryConfig};

pub use failure::{Failure, Refusal, describe, is_full};
pub use read::Object;
pub use settings::{further_settings, is_harmless, overridden_variables};
pub use transport::{Ended, Observer};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of program that uses the client, which determines the retries and timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// The profile for a registry node. Requests fail quickly, because the registry's client then gets a 503 and
    /// retries.
    ///
    /// Environment variables that configure HTTP, such as `AWS_ALLOW_INVALID_CERTIFICATES`, are ignored, because they
    /// may be meant for backups.
    Node,
    /// The profile for a command-line tool. Errors such as `503 SlowDown` are retried for at least twelve seconds and
    /// at most a few minutes.
    Command,
}

impl Profile {
    fn retries(self) -> RetryConfig {
        let (first_ms, longest_ms, base, max_retries) = match self {
            Profile::Node => (100, 1000, 2.0, 3),
            Profile::Command => (1000, 20_000, 3.0, 12),
        };
        RetryConfig {
            backoff: BackoffConfig {
                init_backoff: Duration::from_millis(first_ms),
                max_backoff: Duration::from_millis(longest_ms),
                base,
            },
            max_retries,
            // Effectively disable this timeout. It counts from the start of the request, so a long transfer that fails
            // late would not be retried.
            retry_timeout: Duration::from_secs(7 * 86_400),
        }
    }

    fn read_timeout(self) -> Duration {
        Duration::from_secs(match self {
            Profile::Node => 60,
            Profile::Command => 30,
        })
    }
}

/// The options for connecting to an object store. Anything not set here comes from the provider's standard environment
/// variables or machine identity.
pub struct Options {
    /// The store's URL: `s3://`, `gs://` or `az://`, followed by the bucket name and an optional prefix.
    pub url: String,
    /// Explicit settings as (name, value) pairs, using the configuration keys of `object_store`.
    pub settings: Vec<(String, String)>,
    /// A file of CA certificates to trust in addition to the public roots. For S3, it defaults to `AWS_CA_BUNDLE`.
    pub ca_file: Option<PathBuf>,
    /// The profile that selects the retries and timeouts.
    pub profile: Profile,
    /// Callbacks that are invoked for every request, for tracing and metrics.
    pub observer: Option<Observer>,
}

/// A client for one bucket.
#[derive(Clone)]
pub struct Client {
    /// The underlying store. To read an object, use [`Client::read`] instead, which diagnoses failures.
    pub objects: Arc<dyn ObjectStore>,
    /// The low-level multipart API, which addresses uploads by their IDs.
    pub multipart: Arc<dyn MultipartStore>,
    /// The signer that creates presigned URLs.
    pub signer: Option<Arc<dyn Signer>>,
    /// A prefix that the credentials are allowed to list. It is initialized to the prefix in the URL.
    pub root: Path,
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "settings",
        source: error.into(),
    }
}

impl Client {
    /// Validates the settings and creates a client, without sending any request.
    pub fn open(options: &Options) -> Result<Client> {
        input::cloud::require_no_login(&options.url).map_err(invalid)?;
        let (scheme, path) = options.url.split_once("://").unwrap_or_default();
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let variables = input::cloud::variables(scheme);
        let connector = transport::Connector {
            certificates: settings::certificates(options.ca_file.as_deref(), &variables)?,
            profile: options.profile,
            observer: options.observer,
        };
        // Allow plain HTTP, because it is only used if the configured endpoint explicitly starts with http://.
        let client = ClientOptions::new()
            .with_allow_http(true)
            .with_timeout_disabled()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_read_timeout(options.profile.read_timeout());
        // This is a macro because the three providers' builders have the same methods but no common trait.
        macro_rules! build {
            ($builder:ty) => {{
                let builder = <$builder>::new()
                    .with_url(format!("{scheme}://{bucket}"))
                    .with_client_options(client)
                    .with_retry(options.profile.retries())
                    .with_http_connector(connector);
                let chosen = settings::choose(scheme, options, variables)?.into_iter();
                let builder = chosen.fold(builder, |all, (key, value)| all.with_config(key, value));
                let store = Arc::new(builder.build()?);
                Ok(Client {
                    objects: store.clone(),
                    multipart: store.clone(),
                    signer: Some(store),
                    root: Path::from(prefix),
                })
            }};
        }
        match scheme {
            "s3" => build!(AmazonS3Builder),
            "gs" => build!(GoogleCloudStorageBuilder),
            "az" => build!(MicrosoftAzureBuilder),
            _ => Err(invalid(
                "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
            )),
        }
    }
}

#[cfg(test)]
mod tests;
