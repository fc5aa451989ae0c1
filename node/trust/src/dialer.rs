//! Connections that prove who is at either end.

use std::error::Error;
use std::sync::Arc;

use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::cause::Cause;
use crate::credentials::Credentials;
use crate::link::{Connecting, Network, Tcp};
use crate::live::{HANDSHAKE_TIMEOUT, LiveCredentials};

/// Makes connections on behalf of one bearer.
#[derive(Clone, Debug)]
pub struct Dialer(Proof, Arc<dyn Network>);

#[derive(Clone, Debug)]
enum Proof {
    None,
    Always(ClientTlsConfig),
    Live(LiveCredentials),
}

impl Dialer {
    /// Connections that prove who calls, to those who prove who they are.
    pub fn new(credentials: &Credentials) -> Dialer {
        Dialer(Proof::Always(client_tls(credentials)), Arc::new(Tcp))
    }

    /// The same, with the credentials of the moment.
    pub fn live(credentials: &LiveCredentials) -> Dialer {
        Dialer(Proof::Live(credentials.clone()), credentials.network())
    }

    /// Connections of a caller who has no certificate yet, to nodes of the cluster whose authority this is.
    pub fn joining(authority_pem: &str) -> Dialer {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(authority_pem))
            .timeout(HANDSHAKE_TIMEOUT);
        Dialer(Proof::Always(tls), Arc::new(Tcp))
    }

    /// Connections that prove nothing, for tests of one floor. No node has this.
    pub fn plain() -> Dialer {
        Dialer(Proof::None, Arc::new(Tcp))
    }

    /// The same proof over another network.
    #[must_use]
    pub fn over(self, network: Arc<dyn Network>) -> Dialer {
        Dialer(self.0, network)
    }

    /// Connects to an [`Dialer::endpoint`] now.
    pub fn connect(&self, endpoint: Endpoint) -> Connecting {
        self.1.connect(endpoint)
    }

    /// A channel to an [`Dialer::endpoint`] that connects on first use, and again whenever its connection breaks.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        self.1.connect_lazy(endpoint)
    }

    /// Another number once the credentials were replaced. An [`Endpoint`] of before connects with the old ones for ever, so
    /// whoever keeps its channel asks for a new one then.
    pub fn edition(&self) -> u64 {
        match &self.0 {
            Proof::None | Proof::Always(_) => 0,
            Proof::Live(credentials) => credentials.number(),
        }
    }

    /// Where `address` (`host:port`) is, to be reached only when its certificate bears `name`.
    ///
    /// # Errors
    /// The address cannot be one, or a certificate cannot be used.
    pub fn endpoint(
        &self,
        address: &str,
        name: impl Into<String>,
    ) -> Result<Endpoint, tonic::transport::Error> {
        let tls = match &self.0 {
            Proof::None => return Endpoint::from_shared(format!("http://{address}")),
            Proof::Always(tls) => tls.clone(),
            Proof::Live(credentials) => client_tls(&credentials.get()),
        };
        let mut endpoint = Endpoint::from_shared(format!("https://{address}"))?;
        if let Proof::Live(credentials) = &self.0
            && let Some(agent) = credentials.user_agent()
        {
            endpoint = endpoint.user_agent(agent)?;
        }
        endpoint.tls_config(tls.domain_name(name))
    }
}

/// The origin of calls that the reached node is to relay to the member `node`.
pub fn relay_origin(node: u64) -> String {
    format!("https://relay-{node}.argosy")
}

/// The member that the host of a [`relay_origin`] names.
pub fn relay_target(host: &str) -> Option<u64> {
    host.strip_circumfix("relay-", ".argosy")?.parse().ok()
}

/// Why whoever answered is not the one that was meant, if that is what an error of a connection comes from.
pub fn refused_certificate(error: &(dyn Error + 'static)) -> Option<String> {
    let reason = match Cause::of(error)? {
        Cause::OtherName(_) => "node ID mismatch: the peer's certificate is for another node",
        Cause::Expired => "the peer's certificate has expired",
        Cause::NotValidYet => "the peer's certificate is not valid yet; check the clocks",
        Cause::UnknownIssuer | Cause::SelfSigned => {
            "the peer belongs to another cluster, or has a different secret"
        }
        Cause::BadCertificate(reason) => {
            return Some(format!("the peer's certificate cannot be used ({reason})"));
        }
        _ => return None,
    };
    Some(reason.to_owned())
}

/// Why a connection did not come about: the innermost reason, or what a refused certificate means.
pub fn no_connection(error: &(dyn Error + 'static)) -> String {
    let explained = || Some(Cause::of(error)?.to_string());
    refused_certificate(error)
        .or_else(explained)
        .unwrap_or_else(|| {
            let mut innermost = error;
            while let Some(source) = innermost.source() {
                innermost = source;
            }
            innermost.to_string()
        })
}

fn client_tls(credentials: &Credentials) -> ClientTlsConfig {
    let own = Identity::from_pem(&credentials.certificate_pem, &credentials.key_pem);
    ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(&credentials.authorities_pem))
        .identity(own)
        .timeout(HANDSHAKE_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio_rustls::rustls::{self, CertificateError};

    use super::*;

    #[test]
    fn a_refused_certificate_is_told_in_words() {
        for (reason, words) in [
            (CertificateError::Expired, "has expired"),
            (CertificateError::NotValidForName, "node ID mismatch"),
            (CertificateError::UnknownIssuer, "has a different secret"),
        ] {
            let error = io::Error::other(rustls::Error::from(reason));
            let said = no_connection(&error);
            assert!(said.contains(words), "{said}");
        }
        assert_eq!(no_connection(&io::Error::other("refused")), "refused");
    }
}
