//! The HTTP client for ACME requests. The default client of `instant_acme` does not support proxies, and needs system
//! CA certificates, which the container image lacks.

use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient};

use crate::error::TlsError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

struct Client(reqwest::Client);

impl HttpClient for Client {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (client, request) = (self.0.clone(), request.map(reqwest::Body::wrap));
        Box::pin(async move {
            let response = async { client.execute(request.try_into()?).await };
            let response = response.await.map_err(|error| Error::Other(error.into()))?;
            Ok(http::Response::<reqwest::Body>::from(response).into())
        })
    }
}

/// Returns an account builder whose HTTP client honours `HTTPS_PROXY` and `NO_PROXY`. If `ca_file` is given, it is
/// trusted instead of the public CAs.
pub(crate) fn builder(ca_file: Option<&Path>) -> Result<AccountBuilder, TlsError> {
    let mut client = trust::web::client(&[])
        .https_only(true)
        .timeout(REQUEST_TIMEOUT);
    if let Some(path) = ca_file {
        let only = trust::web::tls_config(&[], &trust::pem::read_certificates(path)?);
        client = client.tls_backend_preconfigured(only.map_err(TlsError::unusable)?);
    }
    let client = client.build().map_err(TlsError::unusable)?;
    Ok(Account::builder_with_http(Box::new(Client(client))))
}
