//! Implements `argosy init` and `argosy join`. They prepare a machine so that the operator only has to start the
//! service.

mod found;
mod installation;
mod machine;
mod network;
mod restore;
mod source;

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use toml::Table;
use trust::{ClusterSecret, Invitation, TokenError, TrustError};

use self::installation::Installation;
pub use self::machine::{Machine, SERVICE_CONFIG};
pub use self::restore::Restored;
pub use self::source::Source;
use crate::assemble::StartupError;
use crate::assemble::enroll::{self, RedeemError};
pub use crate::assemble::opening::random_password;
use crate::config::shared::{self, set};
use crate::config::{Config, ConfigError};

/// An error from `argosy init` or `argosy join`. A failed command leaves no files behind.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A flag has to be added or changed.
    #[error("{0}")]
    Usage(String),
    /// The configuration that results from the flags is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The token cannot be read.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// A file already exists and would be overwritten.
    #[error("{} already exists; to start over, stop the node and remove its files first", .0.display())]
    Exists(PathBuf),
    /// The node would fail to start with this configuration.
    #[error(transparent)]
    Startup(#[from] StartupError),
    /// A file cannot be written.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] storage::error::StorageError),
    /// Another step of the setup failed.
    #[error("{0}")]
    Failed(String),
    /// The checks found more than one problem.
    #[error("{}", Vec::from_iter(.0.iter().map(ToString::to_string)).join("\n"))]
    Several(Vec<SetupError>),
}

/// Succeeds if `problems` is empty, and otherwise returns one error that contains all of them.
fn require_none(problems: Vec<SetupError>) -> Result<(), SetupError> {
    let mut all = Vec::new();
    for problem in problems {
        match problem {
            SetupError::Several(more) => all.extend(more),
            one => all.push(one),
        }
    }
    if all.len() > 1 {
        return Err(SetupError::Several(all));
    }
    all.pop().map_or(Ok(()), Err)
}

/// A failpoint at which tests make the command fail or crash.
fn between_steps() -> Result<(), SetupError> {
    storage::failpoints::hit("setup_between_steps").map_err(failed)
}

fn failed(error: impl ToString) -> SetupError {
    SetupError::Failed(error.to_string())
}

/// The flags of `argosy init` that `join` does not have.
#[derive(Debug, clap::Args)]
pub struct Identity {
    /// The DNS name or IP address under which clients reach the registry. Repeat it for several.
    #[arg(long, required = true, value_delimiter = ',', value_name = "NAME", value_parser = bare_host)]
    pub host: Vec<String>,
    /// The IP address or CIDR range of a load balancer. The nodes trust the client addresses that it reports. Repeat it
    /// for several.
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS", value_parser = balancer_address)]
    pub load_balancer: Vec<String>,
    /// Order the certificate by ACME, with this contact address. This accepts the CA's terms of service.
    #[arg(long, value_name = "EMAIL", conflicts_with = "tls_cert")]
    acme: Option<String>,
    /// The directory URL of an ACME CA to use instead of Let's Encrypt.
    #[arg(long, value_name = "URL", requires = "acme")]
    acme_directory: Option<String>,
}

fn bare_host(text: &str) -> Result<String, String> {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let rest = rest.split('/').next().unwrap_or_default();
    let has_port = |(name, port): &(&str, &str)| {
        port.parse::<u16>().is_ok() && (!name.contains(':') || name.ends_with(']'))
    };
    match rest.rsplit_once(':').filter(has_port) {
        Some((name, port)) => Err(format!(
            "expected a bare name without a port; write --host {}, and for port {port} add --http \
             :{port}",
            name.trim_matches(['[', ']'])
        )),
        None if rest != text => Err(format!(
            "expected a bare name without a scheme or path; write --host {rest}"
        )),
        None => Ok(text.trim_matches(['[', ']']).to_owned()),
    }
}

fn balancer_address(text: &str) -> Result<String, &'static str> {
    let text = text.trim().trim_matches(['[', ']']);
    let range = text
        .parse::<IpNet>()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    match range {
        Ok(range) if range.prefix_len() == 0 || range.addr().is_unspecified() => Err(
            "a wildcard would let any client forge its address; name the load balancer's own \
             address, such as 10.0.0.10",
        ),
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(
            "expected the IP address from which the load balancer connects, such as 10.0.0.10, \
             without a port",
        ),
    }
}

impl Identity {
    fn check(&self, config: &Config) -> Result<(), SetupError> {
        let file = &config.raw.tls.certificate_file;
        let chain = if file.as_os_str().is_empty() {
            Vec::new()
        } else {
            trust::pem::read_certificates(file)?
        };
        for host in &self.host {
            let is_numeric = host.chars().all(|c| c.is_ascii_digit() || ".:".contains(c));
            if host
                .parse()
                .map_or(is_numeric, |address: IpAddr| address.is_unspecified())
            {
                return Err(SetupError::Usage(format!(
                    "--host {host} is not an address that clients can reach; use a DNS name or IP \
                     address of the registry"
                )));
            } else if chain
                .first()
                .is_some_and(|leaf| !trust::x509::is_valid_for(leaf, host))
            {
                return Err(SetupError::Usage(format!(
                    "{} is not valid for {host}",
                    file.display()
                )));
            }
        }
        if self.acme.as_ref().is_some_and(|email| !email.contains('@')) {
            return Err(SetupError::Usage(
                "--acme needs an email address".to_owned(),
            ));
        }
        Ok(())
    }
}

/// The result of `argosy init`: a new cluster with one node.
pub struct Founded {
    /// The configuration that was written to the file.
    pub config: Config,
    /// The generated password of the user `admin`.
    pub password: String,
    /// The token that other machines pass to `argosy join`.
    pub token: String,
    /// The certificate that clients have to trust, if the cluster is its own CA.
    pub ca_file: Option<PathBuf>,
}

/// The result of `argosy join`: a node that will join the cluster when it starts.
pub struct Joining {
    /// The configuration that was written to the file.
    pub config: Config,
    /// The reason why no member has accepted the token yet, or `None` if it was accepted.
    pub unconfirmed: Option<String>,
    /// The configuration sections that the token does not carry. The operator must copy them from the node that issued
    /// the token.
    pub other_sections: String,
}

fn plan<'a>(
    machine: &'a Machine,
    identity: &Identity,
    mut settings: Table,
) -> Result<Installation<'a>, SetupError> {
    set(&mut settings, "registry", "read_level", "tags");
    if !identity.load_balancer.is_empty() {
        let addresses = identity.load_balancer.clone();
        set(&mut settings, "http", "trusted_proxies", addresses);
        set(&mut settings, "http", "proxy_protocol", true);
    }
    if let Some(email) = &identity.acme {
        set(&mut settings, "acme", "domains", identity.host.clone());
        set(&mut settings, "acme", "email", &**email);
        set(&mut settings, "acme", "accept_terms", true);
        identity
            .acme_directory
            .iter()
            .for_each(|url| set(&mut settings, "acme", "directory_url", &**url));
        set(&mut settings, "http", "listen", "0.0.0.0:443");
    } else {
        set(&mut settings, "tls", "hosts", identity.host.clone());
    }
    let installation = Installation::plan(machine, settings, &[])?;
    let checks = [
        installation.check(true),
        identity.check(&installation.config),
    ];
    require_none(checks.into_iter().filter_map(Result::err).collect())?;
    Ok(installation)
}

/// Creates a new cluster from a backup or a bucket. It gets a new cluster secret, but keeps the CA unless `--new-ca` is
/// given.
pub async fn restore(
    machine: &Machine,
    identity: &Identity,
    source: &Source,
) -> Result<Restored, SetupError> {
    let (checked, mut problems) = source.check(machine.region()).await;
    let planned = plan(machine, identity, checked.settings.clone());
    let mut installation = match planned {
        Ok(installation) => {
            let data = &installation.config.raw.node.data_dir;
            problems.extend(checked.require_space(data).err());
            require_none(problems).map(|()| installation)?
        }
        Err(error) => {
            let all = require_none([error].into_iter().chain(problems).collect());
            return Err(all.err().unwrap_or_else(|| failed("nothing was restored")));
        }
    };
    installation.begin(&ClusterSecret::generate().to_text(), &[])?;
    Box::pin(restore::install(installation, source.clone(), checked)).await
}

/// Creates a cluster with TLS, an administrator and autopilot, without opening a port.
pub async fn init(machine: &Machine, identity: &Identity) -> Result<Founded, SetupError> {
    let mut installation = plan(machine, identity, Table::new())?;
    installation.begin(&ClusterSecret::generate().to_text(), &[])?;
    let password = random_password();
    let (token, authority) =
        Box::pin(found::cluster(&installation.config, password.clone())).await?;
    let ca_file = authority
        .map(|pem| installation.write_authority(&pem))
        .transpose()?;
    Ok(Founded {
        config: installation.finish()?,
        password,
        token,
        ca_file,
    })
}

/// Prepares this machine to join a cluster by exchanging the token for the cluster secret. If no member is reachable,
/// the token is saved in the secret file, and the node exchanges it when it starts.
pub async fn join(machine: &Machine, token: &str, is_edge: bool) -> Result<Joining, SetupError> {
    if trust::JoinToken::read(token).is_ok() {
        return Err(SetupError::Usage(
            "this token is for cluster.join_token_file, not for `argosy join`; to get the right \
             kind, run `clusterctl member token` without a node ID"
                .to_owned(),
        ));
    }
    let (invitation, _) = Invitation::read(token)?;
    let (mut settings, other_sections) =
        shared::decode(&invitation.settings).ok_or(TokenError::Malformed)?;
    if is_edge {
        set(&mut settings, "node", "blobs", "cache");
    }
    let mut installation = Installation::plan(machine, settings, &invitation.addresses)?;
    installation.check(false)?;
    let (secret, unconfirmed) = match enroll::redeem(token).await {
        Ok(secret) => (secret.to_text(), None),
        Err(RedeemError::Unreachable(why)) => (format!("{}\n", token.trim()), Some(why)),
        Err(RedeemError::Refused(why)) => {
            return Err(failed(format!(
                "{why}; get a new token with `clusterctl member token`"
            )));
        }
    };
    installation.begin(&secret, &invitation.addresses)?;
    Ok(Joining {
        config: installation.finish()?,
        unconfirmed,
        other_sections,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_with_a_port_or_a_scheme_is_told_what_to_write() {
        for name in ["registry.example.com", "10.0.0.1", "fd00::1"] {
            assert_eq!(bare_host(name).as_deref(), Ok(name));
        }
        assert_eq!(bare_host("[fd00::1]").as_deref(), Ok("fd00::1"));
        assert_eq!(balancer_address("[fd00::1]").as_deref(), Ok("fd00::1"));
        for (text, advice) in [
            (
                "a.example:443",
                "--host a.example, and for port 443 add --http :443",
            ),
            (
                "[fd00::1]:8443",
                "--host fd00::1, and for port 8443 add --http :8443",
            ),
            ("https://a.example/", "--host a.example"),
        ] {
            assert!(bare_host(text).unwrap_err().ends_with(advice), "{text}");
        }
    }

    #[test]
    fn a_load_balancer_is_an_address_but_not_everybody() {
        for text in ["10.0.0.10", "10.0.0.0/28", "fd00::10"] {
            assert_eq!(balancer_address(text).as_deref(), Ok(text));
        }
        for text in [
            "lb.example",
            "10.0.0.10:443",
            "0.0.0.0/0",
            "::/0",
            "0.0.0.0",
            "",
        ] {
            assert!(balancer_address(text).is_err(), "{text}");
        }
    }
}
