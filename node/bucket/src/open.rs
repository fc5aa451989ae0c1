//! From settings to a client for S3, Google Cloud Storage or Azure.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use input::cloud;
use metadata::resource::Invalid;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{HttpClient, HttpConnector};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::signer::Signer;
use object_store::{BackoffConfig, Certificate, ClientOptions, ObjectStore, RetryConfig};
use trust::web::CertificateDer;

use crate::Result;

/// Few and quick: a client that gets 503 retries by itself.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
        base: 2.0,
    },
    max_retries: 3,
    // Counted from the start of a request, so it would leave a late failure without a retry.
    retry_timeout: Duration::from_secs(24 * 3600),
};
/// Also bounds sending one part.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Where the bucket is. What is empty comes from the provider's usual variables and identities.
#[derive(Clone, Default)]
pub struct BucketOptions {
    /// `s3://`, `gs://` or `az://`, the bucket, and perhaps a prefix.
    pub url: String,
    /// Settings by the names that `object_store` gives them.
    pub settings: Vec<(String, String)>,
    /// CAs besides the public ones.
    pub ca_file: Option<PathBuf>,
    /// Send clients to presigned URLs.
    pub redirects: bool,
}

/// A client for a prefix of a bucket.
#[derive(Clone)]
pub struct Store {
    pub(crate) objects: Arc<dyn ObjectStore>,
    pub(crate) multipart: Arc<dyn MultipartStore>,
    pub(crate) signer: Option<Arc<dyn Signer>>,
    pub(crate) url: String,
    prefix: String,
}

/// The three builders have the same methods and no common trait.
macro_rules! build {
    ($builder:ty, $key:ty, $scheme:expr, $bucket:expr, $options:expr, $own:expr) => {{
        for (key, _) in &$options.settings {
            key.parse::<$key>()?;
        }
        type Key = $key;
        // The variables of the HTTP client must not undo its timeouts and CAs.
        let variables = cloud::variables($scheme)
            .into_iter()
            .filter(|(name, _)| !name.parse().is_ok_and(|key| matches!(key, Key::Client(_))));
        let settings = cloud::settings(variables.chain($options.settings.clone()))
            .map_err(|error| Invalid(error.to_string()))?;
        let mut builder = <$builder>::new()
            .with_url($bucket)
            .with_client_options(client(&$own))
            .with_retry(RETRY);
        if $own.iter().any(trust::web::names_a_host) {
            builder = builder.with_http_connector(SelfSigned($own.clone()));
        }
        for (key, value) in settings {
            builder = builder.with_config(key, value);
        }
        Store::of(builder.build()?, $options)
    }};
}

impl Store {
    /// Checks the settings. Sends nothing.
    pub fn open(options: &BucketOptions) -> Result<Store> {
        let (scheme, path) = options.url.split_once("://").unwrap_or_default();
        let (bucket, own) = (
            format!("{scheme}://{}", path.split('/').next().unwrap_or_default()),
            own_certificates(options)?,
        );
        Ok(match scheme {
            "s3" => build!(
                AmazonS3Builder,
                AmazonS3ConfigKey,
                scheme,
                bucket,
                options,
                own
            ),
            "gs" => build!(
                GoogleCloudStorageBuilder,
                GoogleConfigKey,
                scheme,
                bucket,
                options,
                own
            ),
            "az" => build!(
                MicrosoftAzureBuilder,
                AzureConfigKey,
                scheme,
                bucket,
                options,
                own
            ),
            _ => {
                return Err(Invalid(
                    "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
                        .to_owned(),
                )
                .into());
            }
        })
    }

    fn of(store: impl ObjectStore + MultipartStore + Signer, options: &BucketOptions) -> Store {
        let store = Arc::new(store);
        Store {
            objects: store.clone(),
            multipart: store.clone(),
            signer: options.redirects.then_some(store),
            url: options.url.trim_end_matches('/').to_owned(),
            prefix: options
                .url
                .splitn(4, '/')
                .nth(3)
                .unwrap_or_default()
                .to_owned(),
        }
    }

    #[cfg(test)]
    pub(crate) fn in_memory(store: Arc<object_store::memory::InMemory>) -> Store {
        Store {
            objects: store.clone(),
            multipart: store,
            signer: None,
            url: "s3://memory".to_owned(),
            prefix: String::new(),
        }
    }

    pub(crate) fn path(&self, below_prefix: &str) -> Path {
        Path::from(format!("{}/{below_prefix}", self.prefix))
    }

    /// The inverse of [`Store::path`].
    pub(crate) fn key(&self, path: &Path) -> String {
        let below = path
            .as_ref()
            .strip_prefix(self.path("").as_ref())
            .unwrap_or_default();
        below.trim_start_matches('/').to_owned()
    }

    /// Everything under the prefix, for what another program left there.
    pub fn contents(&self) -> Arc<dyn ObjectStore> {
        Arc::new(PrefixStore::new(self.objects.clone(), self.path("")))
    }
}

fn own_certificates(options: &BucketOptions) -> Result<Vec<CertificateDer<'static>>> {
    let own = options.ca_file.as_ref().map(|path| {
        let pem = std::fs::read(path).map_err(|error| error.to_string());
        let parsed =
            pem.and_then(|pem| trust::pem::certificates(&pem).map_err(|error| error.to_string()));
        parsed.map_err(|error| Invalid(format!("{}: {error}", path.display())))
    });
    Ok(own.transpose()?.unwrap_or_default())
}

fn client(own: &[CertificateDer<'static>]) -> ClientOptions {
    // Whoever writes http:// as the endpoint means it.
    let client = ClientOptions::new()
        .with_allow_http(true)
        .with_timeout_disabled()
        .with_read_timeout(READ_TIMEOUT);
    let roots = trust::web::roots()
        .iter()
        .chain(own)
        .flat_map(|der| Certificate::from_der(der));
    roots.fold(
        client.with_no_system_certificates(true),
        ClientOptions::with_root_certificate,
    )
}

/// The library's own client takes CAs only, and `ca_file` may be the server's certificate itself.
#[derive(Debug)]
struct SelfSigned(Vec<CertificateDer<'static>>);

impl HttpConnector for SelfSigned {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = trust::web::client(&self.0)
            .connect_timeout(READ_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .build();
        client
            .map(HttpClient::new)
            .map_err(|error| object_store::Error::Generic {
                store: "bucket",
                source: error.into(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_key_with_a_trailing_newline_signs_and_one_with_two_lines_is_refused() {
        let open = |key: &str| {
            let settings = [
                ("endpoint", "http://127.0.0.1:1"),
                ("region", "eu-1\n"),
                ("access_key_id", key),
                ("secret_access_key", "secret\n"),
            ];
            Store::open(&BucketOptions {
                url: "s3://images".to_owned(),
                settings: settings
                    .map(|(key, value)| (key.into(), value.into()))
                    .into(),
                redirects: true,
                ..BucketOptions::default()
            })
        };
        let (store, lifetime) = (open("key\n").unwrap(), Duration::from_secs(1));
        let (signer, path) = (store.signer.clone().unwrap(), store.path("a"));
        let url = signer
            .signed_url(http::Method::GET, &path, lifetime)
            .await
            .unwrap();
        assert!(url.as_str().contains("Credential=key%2F"), "{url}");
        let error = open("k\ney").err().unwrap().to_string();
        assert!(error.contains("aws_access_key_id"), "{error}");
    }
}
