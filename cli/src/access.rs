//! Which cluster is meant, and who asks it.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgMatches, Args};
use prost::Message as _;
use proto::admin::LocalAccess;
use trust::{Bearer, ClusterSecret, Credentials, TrustError};

use crate::client::{CommandError, Endpoints, server};
use crate::invocation::{self, Invocation};
use crate::logins::Logins;
use crate::{installed, output};

const TOKEN_VARIABLE: &str = "CLUSTERCTL_TOKEN";
/// How long a node may take to answer on its socket; one that starts does so when it has read its log.
const SOCKET_TIME: Duration = Duration::from_secs(15);
/// Far more than certificates and addresses take.
const ACCESS_MAX_BYTES: u64 = 1 << 20;

/// The flags that say so.
#[derive(Debug, Args)]
pub(crate) struct Access {
    /// Comma-separated gRPC addresses (host:port); the first reachable node is used. With an admin socket, defaults to
    /// all members.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        env = "CLUSTERCTL_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:5100"
    )]
    endpoints: Vec<String>,

    /// Operator certificate, key and CA bundle, as written by `clusterctl certs operator`.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        env = "CLUSTERCTL_IDENTITY",
        value_name = "FILE"
    )]
    identity: Option<PathBuf>,

    /// Cluster secret file, instead of --identity. If no credentials are given, argosy-data/secret is used if it
    /// exists.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        env = "CLUSTERCTL_SECRET_FILE",
        value_name = "FILE"
    )]
    secret_file: Option<PathBuf>,

    /// Admin socket of a local node, instead of --identity or --secret-file. If no other credentials are found,
    /// /run/argosy/admin.sock is used.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        env = "CLUSTERCTL_SOCKET",
        value_name = "FILE"
    )]
    socket: Option<PathBuf>,

    /// Registry URL, to connect as a user instead of an operator. Uses the token in CLUSTERCTL_TOKEN, or else the
    /// stored login. If no other credentials are found, the latest login is used.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        env = "CLUSTERCTL_SERVER",
        value_name = "URL"
    )]
    server: Option<String>,
}

/// Where a certificate comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source<'a> {
    Identity(&'a Path),
    Secret(&'a Path),
    Socket(&'a Path),
    /// No certificate, but a login.
    Server(&'a str),
}

impl Access {
    /// Where the secret of the cluster is, if there is one here.
    pub(crate) fn secret_file(&self) -> Option<&Path> {
        self.secret_file
            .as_deref()
            .or_else(|| installed::own_secret())
    }

    /// The nodes, and a certificate for them.
    ///
    /// # Errors
    /// There is nothing to make one of, or it cannot be read.
    pub(crate) fn endpoints(&self, matches: &ArgMatches) -> Result<Endpoints, CommandError> {
        let unusable = |error: TrustError| CommandError::Usage(error.to_string());
        let mut invocation = Invocation::of(matches);
        let mut addresses = self.endpoints.clone();
        let is_typed = ["identity", "secret_file", "socket"]
            .iter()
            .any(|flag| invocation::is_typed(matches, flag));
        if token().is_some() && self.server().is_none() && !is_typed {
            return Err(CommandError::Usage(format!(
                "{TOKEN_VARIABLE} needs CLUSTERCTL_SERVER or --server"
            )));
        }
        let credentials = match self.source(matches) {
            Some(Source::Identity(file)) => Credentials::load_bundle(file).map_err(unusable)?,
            Some(Source::Secret(file)) => {
                // The local node may not listen on the default address, so ask its socket for more addresses to try.
                let socket = self.socket.as_deref().or_else(|| installed::socket());
                let socket = socket.filter(|_| invocation.has_default_endpoints);
                if let Some(Ok((members, _))) = socket.map(ask_node) {
                    addresses.extend(members);
                }
                issue(file, &mut invocation)?
            }
            Some(Source::Socket(file)) => {
                let (members, credentials) = ask_node(file)?;
                if std::mem::take(&mut invocation.has_default_endpoints) {
                    addresses = members;
                }
                credentials
            }
            Some(Source::Server(url)) if invocation::is_typed(matches, "endpoints") => {
                return Err(CommandError::Usage(format!(
                    "--endpoints and the server {url} may refer to different clusters; give only one of \
                     them. To use --endpoints, add --identity or --secret-file"
                )));
            }
            None | Some(Source::Server(_))
                if token().is_none() && std::env::var_os(TOKEN_VARIABLE).is_some() =>
            {
                // A missing secret must not fall back to somebody's stored login.
                return Err(CommandError::Usage(format!("{TOKEN_VARIABLE} is empty")));
            }
            Some(Source::Server(url)) => {
                return with_login(&server::origin(url)?, Logins::load()?, invocation);
            }
            None => {
                let logins = Logins::load()?;
                // Whoever names nodes may mean another cluster.
                if logins.current.is_empty() || !invocation.has_default_endpoints {
                    return without_service(addresses, invocation);
                }
                return with_login(&logins.current.clone(), logins, invocation);
            }
        };
        Ok(Endpoints::new(addresses, credentials, invocation))
    }

    /// The URL that is typed, or in the environment.
    pub(crate) fn server(&self) -> Option<&str> {
        self.server.as_deref().filter(|url| !url.is_empty())
    }

    /// Whether commands act as an operator unless they are given a server.
    pub(crate) fn is_operator(&self, matches: &ArgMatches) -> bool {
        !matches!(self.source(matches), None | Some(Source::Server(_)))
    }

    /// What is typed beats the environment, which beats what is found.
    fn source(&self, matches: &ArgMatches) -> Option<Source<'_>> {
        let named = [
            ("server", self.server().map(Source::Server)),
            ("identity", self.identity.as_deref().map(Source::Identity)),
            (
                "secret_file",
                self.secret_file.as_deref().map(Source::Secret),
            ),
            ("socket", self.socket.as_deref().map(Source::Socket)),
        ];
        let typed = named
            .iter()
            .filter(|(flag, _)| invocation::is_typed(matches, flag));
        typed
            .chain(&named)
            .find_map(|(_, source)| *source)
            .or_else(|| installed::own_secret().map(Source::Secret))
            .or_else(|| installed::socket().map(Source::Socket))
            .or_else(|| installed::container_secret().map(Source::Secret))
    }
}

fn token() -> Option<String> {
    let token = std::env::var(TOKEN_VARIABLE).ok()?;
    Some(token.trim().to_owned()).filter(|token| !token.is_empty())
}

fn with_login(
    origin: &str,
    mut logins: Logins,
    invocation: Invocation,
) -> Result<Endpoints, CommandError> {
    // Refuse an operator's command now, because its first calls might succeed and it would then fail halfway.
    if invocation.needs_operator {
        return Err(CommandError::Denied(proto::OPERATORS_ONLY.to_owned()));
    }
    let mut login = logins.servers.remove(origin).unwrap_or_default();
    login.token = token().unwrap_or(login.token);
    Ok(Endpoints::of_server(login.at(origin)?, invocation))
}

/// A certificate from the secret in `file`.
fn issue(file: &Path, invocation: &mut Invocation) -> Result<Credentials, CommandError> {
    if file == Path::new(installed::OWN_SECRET) && installed::is_installed() {
        note(&format!(
            "using {}, the secret of a node started without a configuration file. The credentials \
             of the node configured in {} are not used",
            file.display(),
            installed::CONFIG
        ));
    }
    invocation.secret_file = Some(file.to_owned());
    ClusterSecret::load(file)
        .and_then(|secret| Credentials::issue(&secret, Bearer::Operator))
        .map_err(|error| CommandError::Usage(error.to_string()))
}

/// Without other credentials, the files of a stopped service still lead to its cluster.
fn without_service(
    mut addresses: Vec<String>,
    mut invocation: Invocation,
) -> Result<Endpoints, CommandError> {
    const STOPPED: &str = "the service is not running here (see `systemctl status argosy`)";
    let Some(secret) = installed::secret() else {
        if addresses.iter().any(|address| address.contains("://")) {
            return Err(CommandError::Usage(
                "--endpoints needs an operator's credentials, such as --secret-file; to use your \
                 login, give the registry's URL with --server instead"
                    .to_owned(),
            ));
        }
        let hint = if installed::is_installed() {
            format!("; either you are not root, or {STOPPED}")
        } else {
            String::new()
        };
        return Err(CommandError::Usage(format!(
            "no credentials given and no admin socket accessible at {}{hint}; run `clusterctl login`, or pass \
             the cluster secret with --secret-file, or an operator certificate with --identity",
            installed::SOCKET
        )));
    };
    let peers = installed::peers();
    if !peers.is_empty() && std::mem::take(&mut invocation.has_default_endpoints) {
        addresses = peers;
    }
    note(&format!(
        "{STOPPED}; connecting to {} with the secret in {}",
        addresses.join(", "),
        secret.display()
    ));
    let credentials = issue(secret, &mut invocation)?;
    Ok(Endpoints::new(addresses, credentials, invocation))
}

/// Once, although a command may ask for its endpoints again.
fn note(text: &str) {
    static SAID: std::sync::Once = std::sync::Once::new();
    SAID.call_once(|| output::remark("note", text));
}

/// The addresses of all members and a certificate, from the node that listens on `socket`.
fn ask_node(socket: &Path) -> Result<(Vec<String>, Credentials), CommandError> {
    let ask = || -> io::Result<LocalAccess> {
        let node = UnixStream::connect(socket)?;
        node.set_read_timeout(Some(SOCKET_TIME))?;
        let mut answer = Vec::new();
        match node.take(ACCESS_MAX_BYTES).read_to_end(&mut answer)? {
            0 => Err(io::ErrorKind::PermissionDenied.into()),
            _ => Ok(LocalAccess::decode(answer.as_slice())?),
        }
    };
    let access = ask().map_err(|error| {
        let socket = socket.display();
        match error.kind() {
            io::ErrorKind::PermissionDenied => CommandError::Denied(format!(
                "{socket}: permission denied; run as root or as the user that runs the node"
            )),
            _ => CommandError::Unreachable(format!("{socket}: {error}")),
        }
    })?;
    let credentials = Credentials {
        authorities_pem: access.authorities_pem,
        certificate_pem: access.certificate_pem,
        key_pem: access.key_pem,
        secret: None,
    };
    Ok((access.endpoints, credentials))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::{CommandFactory as _, FromArgMatches as _};

    use super::*;
    use crate::Arguments;

    #[test]
    fn what_is_typed_beats_the_environment() {
        // Variables cannot be set safely in a test; a default stands for one.
        let program = Arguments::command().mut_arg("identity", |arg| arg.default_value("other"));
        let [other, mine] = ["other", "mine"].map(Path::new);
        for (line, wanted) in [
            ("clusterctl status", Source::Identity(other)),
            ("clusterctl status --identity mine", Source::Identity(mine)),
            (
                "clusterctl status --identity mine --secret-file s",
                Source::Identity(mine),
            ),
            ("clusterctl status --secret-file mine", Source::Secret(mine)),
            ("clusterctl status --socket mine", Source::Socket(mine)),
            ("clusterctl health --server mine", Source::Server("mine")),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let matches = invocation::read(&program, &words).expect(line);
            let arguments = Arguments::from_arg_matches(&matches).expect(line);
            assert_eq!(arguments.access.source(&matches), Some(wanted), "{line}");
        }
    }
}
