//! The client for the bucket's prefix, and the spans and metrics of its requests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use metadata::resource::Invalid;
use object_store::ObjectStore;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use objects::{Client, Ended, Failure, Observer, Profile};
use oci::{Algorithm, Digest};
use runtime::Age as _;
use runtime::RequestScope;
use runtime::metrics::{Counter, Latency};
use runtime::trace::{Span, SpanKind};

use crate::Result;

/// The folder that contains all of Argosy's objects. The credentials need no permissions outside this folder.
const ROOT: &str = "argosy";

static REQUESTS: LazyLock<Latency<2>> = LazyLock::new(|| {
    Latency::new(
        "argosy_bucket_request_duration_seconds",
        "Time from sending a request to the bucket until its response starts. Each retry is \
         counted separately.",
        ["operation", "outcome"],
    )
});
static BYTES: LazyLock<Counter<1>> = LazyLock::new(|| {
    Counter::new(
        "argosy_bucket_transferred_bytes_total",
        "Bytes of objects and listings sent to and received from the bucket.",
        ["direction"],
    )
});

/// The settings for connecting to the bucket. Omitted settings come from the cloud provider's usual environment
/// variables and credentials.
#[derive(Clone, Default)]
pub struct BucketOptions {
    /// The bucket's URL: `s3://`, `gs://` or `az://`, followed by the bucket's name and an optional prefix.
    pub url: String,
    /// Client settings as key-value pairs, using the configuration keys of the `object_store` crate.
    pub settings: Vec<(String, String)>,
    /// A file with CA certificates to trust in addition to the public CAs.
    pub ca_file: Option<PathBuf>,
    /// True if clients that pull a blob are redirected to a presigned URL.
    pub redirects: bool,
}

/// A client for a prefix of a bucket.
#[derive(Clone)]
pub struct Store {
    pub(crate) client: Client,
    pub(crate) url: String,
    /// A hash of the bucket's URL and endpoint. They are hashed because they may contain credentials.
    pub(crate) address: String,
    pub(crate) settings: BTreeMap<String, String>,
    prefix: String,
}

fn observe(operation: &'static str, path: &str) -> Ended {
    let (started, parent) = (runtime::now(), RequestScope::current_trace());
    let mut span = Span::child(format!("bucket.{operation}"), SpanKind::Client, parent);
    span.set("url.path", || path.to_owned());
    Box::new(move |failure| {
        let name = failure.map_or("ok", Failure::name);
        REQUESTS.observe([operation, name], started.age());
        if failure.is_some_and(|failure| failure != Failure::Absent) {
            span.fail(name);
        }
        drop(span);
    })
}

impl Store {
    /// Validates the settings and creates the client, without sending any request.
    pub fn open(options: &BucketOptions) -> Result<Store> {
        let client = Client::open(&objects::Options {
            url: options.url.clone(),
            settings: options.settings.clone(),
            ca_file: options.ca_file.clone(),
            profile: Profile::Node,
            observer: Some(Observer {
                started: observe,
                sent: |bytes| BYTES.add(["sent"], bytes),
                received: |bytes| BYTES.add(["received"], bytes),
            }),
        });
        let client = client.map_err(|error| Invalid(objects::describe(&error)))?;
        Ok(Store::of(client, options))
    }

    pub(crate) fn of(mut client: Client, options: &BucketOptions) -> Store {
        client.signer = client.signer.filter(|_| options.redirects);
        client.root = client.root.join(ROOT);
        let prefix = options.url.splitn(4, '/').nth(3).unwrap_or_default();
        let endpoints = options.settings.iter();
        let endpoints =
            endpoints.filter(|(name, _)| name.contains("endpoint") || name == "base_url");
        let address = endpoints.fold(options.url.clone(), |all, (_, one)| all + one);
        let address = Digest::of(Algorithm::Sha256, address.as_bytes());
        Store {
            client,
            address: format!("{:.16}", address.hex().to_string()),
            settings: objects::further_settings(&options.url, &options.settings),
            url: options.url.trim_end_matches('/').to_owned(),
            prefix: prefix.to_owned(),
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

    /// Returns a store for all objects under the prefix, to read data that another registry has written there.
    pub fn contents(&self) -> Arc<dyn ObjectStore> {
        Arc::new(PrefixStore::new(self.client.objects.clone(), self.path("")))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        let (signer, path) = (store.client.signer.clone().unwrap(), store.path("a"));
        let url = signer
            .signed_url(http::Method::GET, &path, lifetime)
            .await
            .unwrap();
        assert!(url.as_str().contains("Credential=key%2F"), "{url}");
        let error = open("k\ney").err().unwrap().to_string();
        assert!(error.contains("aws_access_key_id"), "{error}");
    }
}
