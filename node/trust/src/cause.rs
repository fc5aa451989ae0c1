//! Turns TLS and socket errors into readable explanations. All of Argosy's network clients use it.

use std::error::Error;
use std::io::{self, ErrorKind};

use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};

/// The cause of a failed connection, for the cases that a user can fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// No trusted CA has issued the server's certificate.
    #[error("the server's certificate is from a CA that is not trusted (UnknownIssuer)")]
    UnknownIssuer,
    /// The server presents a CA certificate as its own certificate. Such a certificate is usually self-signed.
    #[error("the server's certificate is self-signed, and is not trusted")]
    SelfSigned,
    /// The server's certificate is for a different name. The string is the rustls message, which lists the valid names.
    #[error("the server's certificate is for another name ({0})")]
    OtherName(String),
    /// The server's certificate has expired according to this machine's clock.
    #[error("the server's certificate has expired")]
    Expired,
    /// The server's certificate is not valid yet according to this machine's clock.
    #[error("the server's certificate is not valid yet")]
    NotValidYet,
    /// The server's certificate is invalid for another reason, given by the rustls message.
    #[error("the server's certificate cannot be used ({0})")]
    BadCertificate(String),
    /// The server requires a client certificate, or has rejected the certificate that was sent.
    #[error("the server requires a client certificate that it trusts")]
    ClientCertificate,
    /// The server responded with a protocol other than TLS.
    #[error("the server does not speak TLS")]
    NotTls,
    /// The handshake failed for another reason, given by the rustls message.
    #[error("the TLS handshake failed ({0})")]
    Handshake(String),
    /// No server is listening at the address.
    #[error("Connection refused")]
    Refused,
    /// There is no route to the server, or the connection timed out.
    #[error("the server is unreachable ({0})")]
    Unreachable(ErrorKind),
}

impl Cause {
    /// Finds a known cause among the sources of `error`, skipping `error` itself.
    pub fn behind(error: &dyn Error) -> Option<Cause> {
        Cause::of(error.source()?)
    }

    /// Finds a known cause in `error` or its sources.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Cause> {
        // Unwrap I/O errors with `get_ref`, because their `source` skips the wrapped error.
        let mut chain = std::iter::successors(Some(error), |&error| {
            match error
                .downcast_ref::<io::Error>()
                .and_then(io::Error::get_ref)
            {
                Some(inner) => Some(inner as &(dyn Error + 'static)),
                None => error.source(),
            }
        });
        chain.find_map(|error| match error.downcast_ref::<io::Error>() {
            Some(error) => Cause::of_socket(error.kind()),
            None => error.downcast_ref().map(Cause::of_tls),
        })
    }

    fn of_socket(kind: ErrorKind) -> Option<Cause> {
        match kind {
            ErrorKind::ConnectionRefused => Some(Cause::Refused),
            ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
                Some(Cause::Unreachable(kind))
            }
            _ => None,
        }
    }

    fn of_tls(error: &rustls::Error) -> Cause {
        match error {
            rustls::Error::InvalidCertificate(error) => Cause::of_certificate(error),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Cause::NotTls,
            rustls::Error::AlertReceived(
                AlertDescription::CertificateRequired
                | AlertDescription::BadCertificate
                | AlertDescription::UnknownCA,
            ) => Cause::ClientCertificate,
            error => Cause::Handshake(error.to_string()),
        }
    }

    fn of_certificate(error: &CertificateError) -> Cause {
        use CertificateError as E;
        match error {
            // `BadSignature` occurs if the issuer has the name of a trusted CA but a different key.
            E::UnknownIssuer | E::BadSignature => Cause::UnknownIssuer,
            E::Other(other)
                if matches!(
                    other.0.downcast_ref(),
                    Some(webpki::Error::CaUsedAsEndEntity)
                ) =>
            {
                Cause::SelfSigned
            }
            E::NotValidForName | E::NotValidForNameContext { .. } => {
                Cause::OtherName(format!("{:.300}", error.to_string()))
            }
            E::Expired | E::ExpiredContext { .. } => Cause::Expired,
            E::NotValidYet | E::NotValidYetContext { .. } => Cause::NotValidYet,
            error => Cause::BadCertificate(error.to_string()),
        }
    }

    /// Returns true if the server's certificate is from an unknown CA, or is itself a CA certificate.
    pub fn is_untrusted(&self) -> bool {
        matches!(self, Cause::UnknownIssuer | Cause::SelfSigned)
    }

    /// Returns the cause followed by advice on fixing it. `for_trust` is the advice for an untrusted certificate, which
    /// depends on how the caller configures its CAs.
    pub fn explain(&self, for_trust: &str) -> String {
        let remedy = match self {
            Cause::UnknownIssuer | Cause::SelfSigned => for_trust,
            Cause::OtherName(_) => "use a name that the certificate lists",
            Cause::Expired => "renew it, or correct this machine's clock",
            Cause::NotValidYet => "check the clocks of both machines",
            Cause::BadCertificate(_) => "issue a new one for a TLS server",
            Cause::ClientCertificate => "connect to a port that does not",
            Cause::NotTls => "check the port, or write http:// if it serves plain HTTP",
            Cause::Handshake(_) => "check that it serves this name with TLS 1.2 or later",
            Cause::Refused => "check the port, and that the server runs",
            Cause::Unreachable(_) => "check the address, the firewall and the proxy",
        };
        format!("{self}; {remedy}")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_cause_is_found_inside_nested_io_errors() {
        let self_signed = rustls::OtherError(Arc::new(webpki::Error::CaUsedAsEndEntity));
        for (error, cause) in [
            (
                CertificateError::Other(self_signed).into(),
                Cause::SelfSigned,
            ),
            (CertificateError::BadSignature.into(), Cause::UnknownIssuer),
            (
                rustls::Error::from(InvalidMessage::InvalidContentType),
                Cause::NotTls,
            ),
        ] {
            let nested = io::Error::other(io::Error::new(ErrorKind::InvalidData, error));
            assert_eq!(Cause::of(&nested), Some(cause));
        }
        let refused = io::Error::from(ErrorKind::ConnectionRefused);
        assert_eq!(Cause::of(&refused), Some(Cause::Refused));
        assert_eq!(
            Cause::of(&io::Error::other("invalid peer certificate")),
            None
        );
    }
}
