//! The client for an object store: its timeouts and retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use input::cloud;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{BackoffConfig, Certificate, ClientOptions, Error, ObjectStore, RetryConfig};

/// How long a store may send nothing.
const SILENCE: Duration = Duration::from_secs(30);
/// An upload also gets the time that its body takes at this rate: one of eight on a link of 1 Mbit/s.
const SLOWEST_BYTES_PER_SECOND: u64 = 15_000;
/// Rides out `503 SlowDown` for some minutes, and at least for twelve seconds.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_secs(1),
        max_backoff: Duration::from_secs(20),
        base: 3.0,
    },
    max_retries: 12,
    // Counted from the start of a request, so it would end the resumption of a long download.
    retry_timeout: Duration::from_secs(7 * 24 * 3600),
};

/// The bucket of an `s3://`, `gs://` or `az://` URL, configured by the `AWS_`, `GOOGLE_` or `AZURE_` variables.
pub(super) fn bucket(url: &str) -> Result<Arc<dyn ObjectStore>, Error> {
    // Whoever writes http:// means it.
    let is_plain = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| std::env::var(name).ok())
            .is_some_and(|endpoint| endpoint.starts_with("http://"))
    };
    let connector = Connector { silence: SILENCE };
    Ok(if url.starts_with("gs://") {
        Arc::new(
            settings("gs", GoogleCloudStorageBuilder::with_config)?
                .with_url(url)
                .with_http_connector(connector)
                .with_retry(RETRY)
                .build()?,
        )
    } else if url.starts_with("az://") {
        let builder = settings("az", MicrosoftAzureBuilder::with_config)?
            .with_allow_http(is_plain(&["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"]));
        Arc::new(
            builder
                .with_url(url)
                .with_http_connector(connector)
                .with_retry(RETRY)
                .build()?,
        )
    } else {
        let builder = settings("s3", AmazonS3Builder::with_config)?.with_allow_http(is_plain(&[
            "AWS_ENDPOINT_URL_S3",
            "AWS_ENDPOINT_URL",
            "AWS_ENDPOINT",
        ]));
        Arc::new(
            builder
                .with_url(url)
                .with_http_connector(connector)
                .with_retry(RETRY)
                .build()?,
        )
    })
}

/// A builder with the provider's variables.
fn settings<B: Default, K: std::str::FromStr + AsRef<str>>(
    scheme: &'static str,
    set: fn(B, K, String) -> B,
) -> Result<B, Error> {
    let settings = cloud::settings(cloud::variables(scheme)).map_err(|error| Error::Generic {
        store: scheme,
        source: error.into(),
    })?;
    let apply = |builder, (key, value)| set(builder, key, value);
    Ok(settings.into_iter().fold(B::default(), apply))
}

#[derive(Debug)]
struct Connector {
    silence: Duration,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient, Error> {
        let connect = |options| ReqwestConnector::default().connect(&options);
        // The container image has no system certificates.
        let roots = trust::web::roots()
            .iter()
            .flat_map(|der| Certificate::from_der(der));
        let options = roots.fold(
            options
                .clone()
                .with_timeout_disabled()
                .with_no_system_certificates(true),
            ClientOptions::with_root_certificate,
        );
        Ok(HttpClient::new(Service {
            downloads: connect(options.clone().with_read_timeout(self.silence))?,
            uploads: connect(options.with_read_timeout_disabled())?,
            silence: self.silence,
            was_reached: AtomicBool::new(false),
        }))
    }
}

/// reqwest's read timeout also runs while a request body is sent, so uploads use a client without one.
#[derive(Debug)]
struct Service {
    downloads: HttpClient,
    uploads: HttpClient,
    silence: Duration,
    was_reached: AtomicBool,
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sending_s = request.body().content_length() as u64 / SLOWEST_BYTES_PER_SECOND;
        // The response to a POST can take minutes to stream, so it keeps the read timeout.
        let response = if sending_s > 0 && request.method() == "PUT" {
            let limit = self.silence + Duration::from_secs(sending_s);
            let sent = tokio::time::timeout(limit, self.uploads.execute(request)).await;
            sent.map_err(|elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed))?
        } else {
            self.downloads.execute(request).await
        };
        match response {
            // Most likely a wrong address, which minutes of retries would not cure.
            Err(error)
                if error.kind() == HttpErrorKind::Connect
                    && !self.was_reached.load(Ordering::Relaxed) =>
            {
                Err(HttpError::new(HttpErrorKind::Unknown, error))
            }
            response => {
                self.was_reached.store(true, Ordering::Relaxed);
                response
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn an_upload_may_take_longer_than_the_read_timeout() {
        let (silence, size_bytes) = (Duration::from_millis(50), 8 << 20);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::time::sleep(4 * silence).await;
            stream.read_exact(&mut vec![0; size_bytes]).await.unwrap();
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
            stream.write_all(response).await.unwrap();
            stream
        });
        let options = ClientOptions::new().with_allow_http(true);
        let client = Connector { silence }.connect(&options).unwrap();
        let mut request = HttpRequest::new(vec![0_u8; size_bytes].into());
        *request.method_mut() = "PUT".parse().unwrap();
        *request.uri_mut() = url.parse().unwrap();
        assert_eq!(client.execute(request).await.unwrap().status(), 200);
        server.await.unwrap();
    }
}
