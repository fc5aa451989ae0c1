//! The configuration of the object storage bucket that holds the blobs.

use std::path::PathBuf;

use bucket::BucketOptions;
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::values::{self, Secret};

/// The `[bucket]` section of the configuration: object storage for blobs.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct BucketSection {
    /// The URL of the bucket and a key prefix, starting with `s3://`, `gs://` or `az://`. If it is empty, blobs stay on
    /// the nodes' disks.
    pub url: String,
    /// The URL of the storage server. If it is empty, the cloud provider's default endpoint is used.
    pub endpoint: String,
    /// The bucket's region. It may only be set for S3.
    pub region: String,
    /// The access key ID for S3, or the name of the storage account for Azure.
    pub access_key_id: String,
    /// The secret access key for S3, or the account key for Azure.
    pub secret_access_key: Secret,
    /// A file with CA certificates to trust in addition to the public CAs.
    pub ca_file: PathBuf,
    /// Additional settings for the storage client, each as `KEY=VALUE`.
    #[serde(deserialize_with = "values::list")]
    pub options: Vec<Secret>,
    /// True if clients are redirected to presigned URLs for blobs that are not cached.
    #[serde(deserialize_with = "values::flag")]
    pub redirect: bool,
    /// The interval at which the cluster renews its lease on the bucket's prefix.
    #[serde(deserialize_with = "values::millis")]
    pub heartbeat_ms: u64,
    /// True if tags, manifests and accounts are kept in the bucket too.
    #[serde(deserialize_with = "values::flag")]
    pub metadata: bool,
    /// True if a scrub downloads and verifies every object. Otherwise it only compares sizes.
    #[serde(deserialize_with = "values::flag")]
    pub scrub_content: bool,
    /// The maximum number of bytes that scheduled scrubs may download in 30 days, or 0 for no limit.
    #[serde(deserialize_with = "values::bytes")]
    pub scrub_bytes_per_month: u64,
}

impl Default for BucketSection {
    fn default() -> Self {
        BucketSection {
            url: String::new(),
            endpoint: String::new(),
            region: String::new(),
            access_key_id: String::new(),
            secret_access_key: Secret::default(),
            ca_file: PathBuf::new(),
            options: Vec::new(),
            redirect: false,
            heartbeat_ms: 5000,
            metadata: true,
            scrub_content: true,
            scrub_bytes_per_month: 100 << 30,
        }
    }
}

impl BucketSection {
    /// Validates the section and converts it to `BucketOptions`. Returns `None` if no bucket is configured.
    pub fn options(&self) -> Result<Option<BucketOptions>, ConfigError> {
        if *self == BucketSection::default() {
            return Ok(None);
        }
        let names = match self.url.split_once("://") {
            Some(("s3", _)) => ["endpoint", "region", "access_key_id", "secret_access_key"],
            Some(("gs", _)) => ["base_url", "", "", ""],
            Some(("az", _)) => ["endpoint", "", "account_name", "access_key"],
            _ => {
                return invalid(
                    "bucket",
                    "url",
                    "must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
                );
            }
        };
        if !self.endpoint.is_empty() && !values::is_url(self.endpoint.trim(), &["http", "https"]) {
            return invalid(
                "bucket",
                "endpoint",
                "must be a URL such as http://minio:9000",
            );
        } else if self.url.starts_with("s3")
            && self.access_key_id.is_empty() != self.secret_access_key.0.is_empty()
        {
            return invalid(
                "bucket",
                "secret_access_key",
                "must be set together with bucket.access_key_id",
            );
        }
        let given = [
            ("endpoint", &self.endpoint),
            ("region", &self.region),
            ("access_key_id", &self.access_key_id),
            ("secret_access_key", &self.secret_access_key.0),
        ];
        let mut settings = Vec::new();
        for (name, (key, value)) in names
            .into_iter()
            .zip(given)
            .filter(|(_, (_, value))| !value.is_empty())
        {
            if name.is_empty() {
                return invalid(
                    "bucket",
                    key,
                    "this setting does not apply to this kind of bucket",
                );
            }
            settings.push((name.to_owned(), value.clone()));
        }
        for option in &self.options {
            let Some((key, value)) = option.0.split_once('=') else {
                return invalid("bucket", "options", "each entry must be KEY=VALUE");
            };
            settings.push((key.trim().to_lowercase(), value.trim().to_owned()));
        }
        Ok(Some(BucketOptions {
            url: self.url.trim().to_owned(),
            settings,
            ca_file: values::file(&self.ca_file),
            redirects: self.redirect,
        }))
    }
}

pub(super) fn check(raw: &super::RawConfig) -> Result<(), ConfigError> {
    if !(100..=60_000).contains(&raw.bucket.heartbeat_ms) {
        return invalid("bucket", "heartbeat_ms", "must be from 100 to 60000");
    }
    if raw.bucket.options()?.is_none() && raw.storage.import_from == "bucket" {
        return invalid("storage", "import_from", "needs bucket.url");
    }
    Ok(())
}
