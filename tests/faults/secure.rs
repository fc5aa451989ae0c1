//! TLS and a login for every request of a run.

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};

use crate::cluster::Cluster;
use crate::http::{SECURITY, Security};

const USER: &str = "chaos";
const PASSWORD: &str = "a password for faults";

/// Makes all later requests of this process use TLS and log in. Returns the settings of the nodes.
pub(crate) fn prepare(directory: &Path) -> Result<String> {
    // Valid for centuries, so clocks may jump.
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let (certificate, mut key) = (
        directory.join("tls.crt"),
        tempfile::NamedTempFile::new_in(directory)?,
    );
    std::fs::write(&certificate, identity.cert.pem())?;
    key.write_all(identity.signing_key.serialize_pem().as_bytes())?;
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone())?;
    let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let login = STANDARD.encode(format!("{USER}:{PASSWORD}"));
    SECURITY.get_or_init(|| Security {
        tls: Arc::new(tls),
        authorization: format!("Authorization: Basic {login}\r\n"),
    });
    Ok(format!(
        "\n[tls]\ncertificate_file = \"{}\"\nkey_file = \"{}\"\n",
        certificate.display(),
        key.keep()?.1.display()
    ))
}

/// Adds the user and closes the cluster to everybody else.
pub(crate) fn require_logins(cluster: &Cluster) -> Result<()> {
    let subject = format!("user:{USER}");
    for arguments in [
        &["user", "add", USER, "--password-stdin"][..],
        &["grant", "add", &subject, "admin", "*"],
        &["auth", "enable"],
    ] {
        let mut child = cluster
            .clusterctl()?
            .args(arguments)
            .stdin(Stdio::piped())
            .spawn()?;
        // Only the first command reads it.
        let _ = write!(child.stdin.take().context("no stdin")?, "{PASSWORD}");
        ensure!(child.wait()?.success(), "clusterctl {arguments:?} failed");
    }
    Ok(())
}
