//! The client for S3, Google Cloud Storage and Azure that the bucket and backups share (decision 56).
//!
//! It chooses the settings, times out on lack of progress, and tells a failure of one object from a failure of the store.
//! This crate must not know what the objects hold.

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

/// Who uses a client, which decides how long it keeps trying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// It gives up soon, since its own client gets 503 and retries. It ignores variables that configure HTTP, such as
    /// `AWS_ALLOW_INVALID_CERTIFICATES`, which may be meant for backups.
    Node,
    /// It rides out `503 SlowDown` for some minutes, and at least for twelve seconds.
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
            // Counted from the start of a request, so it would leave a late failure without a retry.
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

/// Where a store is. The provider's usual variables and identities fill in what is not given.
pub struct Options {
    /// `s3://`, `gs://` or `az://`, the bucket, and perhaps a prefix.
    pub url: String,
    /// By the names that `object_store` gives them.
    pub settings: Vec<(String, String)>,
    /// CAs besides the public ones; by default those of `AWS_CA_BUNDLE`, for S3.
    pub ca_file: Option<PathBuf>,
    /// Selects retries and timeouts.
    pub profile: Profile,
    /// Sees every request.
    pub observer: Option<Observer>,
}

/// A client for one bucket.
#[derive(Clone)]
pub struct Client {
    /// Read with [`Client::read`] instead, which diagnoses failures.
    pub objects: Arc<dyn ObjectStore>,
    /// Multipart uploads by their IDs.
    pub multipart: Arc<dyn MultipartStore>,
    /// Presigns URLs.
    pub signer: Option<Arc<dyn Signer>>,
    /// A folder that the credentials may list; at first the URL's prefix.
    pub root: Path,
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "settings",
        source: error.into(),
    }
}

impl Client {
    /// Checks the settings. Sends nothing.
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
        // Whoever writes http:// as the endpoint means it.
        let client = ClientOptions::new()
            .with_allow_http(true)
            .with_timeout_disabled()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_read_timeout(options.profile.read_timeout());
        // The three builders have the same methods and no common trait.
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
