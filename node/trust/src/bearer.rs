//! Whose a certificate is.
//!
//! The name in it is a DNS name, so that the usual check of a server's name holds a connection to the node that is meant,
//! with an operator's own authority as well.

use std::fmt;

use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::error::TrustError;

/// In the certificate of every node, for callers who do not know which one they reach.
pub const ANY_NODE: &str = "node.argosy";

const OPERATOR: &str = "operator.argosy";

/// Whose a certificate is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bearer {
    /// A node, by its number.
    Node(u64),
    /// Somebody who looks after the cluster.
    Operator,
}

impl fmt::Display for Bearer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bearer::Node(node) => write!(f, "node {node}"),
            Bearer::Operator => write!(f, "an operator"),
        }
    }
}

impl Bearer {
    /// The name in its certificate.
    pub fn name(self) -> String {
        match self {
            Bearer::Node(node) => format!("node-{node}.argosy"),
            Bearer::Operator => OPERATOR.into(),
        }
    }

    /// All names in its certificate.
    pub(crate) fn names(self) -> Vec<String> {
        match self {
            Bearer::Node(_) => vec![self.name(), ANY_NODE.into()],
            Bearer::Operator => vec![self.name()],
        }
    }

    /// Reads it from a certificate whose signature was verified.
    ///
    /// # Errors
    /// It names nobody of a cluster, or more than one.
    pub fn of_certificate(certificate: &[u8]) -> Result<Bearer, TrustError> {
        let der = CertificateDer::from(certificate);
        let certificate = EndEntityCert::try_from(&der).map_err(|error| {
            TrustError::Stranger(format!("the certificate has an unknown format: {error}"))
        })?;
        let names: Vec<&str> = certificate.valid_dns_names().collect();
        let mut bearers = names.iter().filter_map(|name| Bearer::of_name(name));
        match (bearers.next(), bearers.next()) {
            (Some(bearer), None) => Ok(bearer),
            _ => Err(TrustError::Stranger(format!(
                "the certificate has names {:?}, which do not identify exactly one node or \
                 operator",
                names
            ))),
        }
    }

    /// The DNS name by which a certificate tells which operator holds it; `None` if `operator` cannot be part of one.
    pub(crate) fn name_of_operator(operator: &str) -> Option<String> {
        let name = format!("{}.{OPERATOR}", operator.to_ascii_lowercase());
        (operator.len() <= 63 && rustls_pki_types::DnsName::try_from(name.as_str()).is_ok())
            .then_some(name)
    }

    /// The `NAME` of a verified certificate that is also for `NAME.operator.argosy`.
    pub fn operator_of(certificate: &CertificateDer<'_>) -> Option<String> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let mut names = certificate.valid_dns_names();
        names.find_map(|name| {
            Some(
                name.strip_suffix(OPERATOR)?
                    .strip_suffix('.')?
                    .to_ascii_lowercase(),
            )
        })
    }

    fn of_name(name: &str) -> Option<Bearer> {
        if name == OPERATOR {
            return Some(Bearer::Operator);
        }
        let number = name.strip_circumfix("node-", ".argosy")?;
        let node: u64 = number.parse().ok()?;
        // One spelling for each node.
        (node > 0 && node.to_string() == number).then_some(Bearer::Node(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        for bearer in [Bearer::Node(1), Bearer::Node(u64::MAX), Bearer::Operator] {
            assert_eq!(Bearer::of_name(&bearer.name()), Some(bearer));
        }
        for name in [
            "node-0.argosy",
            "node-01.argosy",
            "node-+1.argosy",
            "node-1",
            "node-.argosy",
            ANY_NODE,
            "NODE-1.argosy",
            "xnode-1.argosy",
        ] {
            assert_eq!(Bearer::of_name(name), None, "{name}");
        }
    }
}
