//! `clusterctl login`, `logout` and `whoami`.

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{ArgMatches, Args};
use proto::admin::{LoginRequest, LogoutRequest, WhoAmIRequest};
use serde_json::json;

use super::access::read_password;
use crate::access::Access;
use crate::client::server::{self, Server};
use crate::client::{self, CommandError, Endpoints, request};
use crate::invocation::Invocation;
use crate::logins::{Login, Logins};
use crate::output::{self, Format};
use crate::small_files::read_certificates;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The registry's address, as for `docker login`. The default scheme is https.
    url: String,
    /// User name. Not needed when logging in with a token.
    #[arg(long, short, value_name = "NAME")]
    username: Option<String>,
    /// Read the password or token from standard input instead of prompting.
    #[arg(long)]
    password_stdin: bool,
    /// A PEM file with the registry's CA, which is stored with the login.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

async fn access(
    server: Server,
) -> Result<proto::admin::access_client::AccessClient<client::Connection>, CommandError> {
    client::access(&Endpoints::of_server(server, Invocation::default())).await
}

impl Arguments {
    /// Reads the user name and the password or token. Returns `None` if the registry has authentication turned off.
    async fn credentials(
        &self,
        anonymous: Server,
    ) -> Result<Option<(String, String)>, CommandError> {
        let exposed = Some(anonymous.origin.clone()).filter(|origin| server::is_exposed(origin));
        match access(anonymous)
            .await?
            .who_am_i(request(WhoAmIRequest {}))
            .await
            .map_err(CommandError::from)
        {
            Ok(_) => return Ok(None),
            Err(CommandError::Denied(_)) => {}
            Err(error) => return Err(error),
        }
        if let Some(origin) = exposed {
            output::remark(
                "warning",
                &format!(
                    "{origin} is plain HTTP, so the password and the token travel unencrypted; use \
                     https:// if the registry supports HTTPS"
                ),
            );
        }
        let mut username = self.username.clone().unwrap_or_default();
        if self.username.is_none() && !self.password_stdin && std::io::stdin().is_terminal() {
            eprint!("User name: ");
            let typed = std::io::stderr()
                .flush()
                .and_then(|()| std::io::stdin().read_line(&mut username));
            typed.map_err(|error| CommandError::Usage(error.to_string()))?;
        }
        let secret = read_password(self.password_stdin, "Password or token: ")?;
        if secret.is_empty() {
            return Err(CommandError::Usage("the password is empty".to_owned()));
        }
        let name = username
            .trim()
            .trim_start_matches("user:")
            .trim_start_matches("robot:");
        Ok(Some((name.to_owned(), secret)))
    }
}

pub(crate) async fn login(
    flags: &Access,
    matches: &ArgMatches,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let origin = server::origin(&arguments.url)?;
    // Read with `update` instead of `load`, to check that the logins file is writable. Otherwise we might create a
    // token that we cannot save.
    let earlier = Logins::update(|logins| logins.servers.get(&origin).cloned())?;
    let ca_pem = match &arguments.ca_file {
        Some(path) => read_certificates(Some(path))?,
        None => earlier.unwrap_or_default().ca_pem,
    };
    let credentials = arguments
        .credentials(Server::new(origin.clone(), None, &ca_pem)?)
        .await?;
    let basic = credentials
        .as_ref()
        .map(|(name, secret)| format!("Basic {}", STANDARD.encode(format!("{name}:{secret}"))));
    let reply = match access(Server::new(origin.clone(), basic, &ca_pem)?)
        .await?
        .login(request(LoginRequest {}))
        .await
    {
        Err(status) if status.code() == tonic::Code::Unauthenticated => {
            let hint = if arguments.username.is_none() {
                "; to log in with a password, also pass --username"
            } else {
                ""
            };
            return Err(CommandError::Denied(format!(
                "the user name, password or token is wrong{hint}"
            )));
        }
        reply => reply?.into_inner(),
    };
    let presented = credentials
        .map(|(_, secret)| secret)
        .filter(|_| reply.token.is_empty() && !reply.principal.is_empty());
    let login = Login {
        token: presented.unwrap_or(reply.token),
        ca_pem,
    };
    let replaced = Logins::update(|logins| {
        logins.current.clone_from(&origin);
        logins.servers.insert(origin.clone(), login.clone())
    })?;
    if let Some(replaced) = replaced.filter(|replaced| replaced.token != login.token) {
        // Ignore a failure to revoke the previous token, because it will expire anyway.
        drop(revoke(&replaced, &origin).await);
    }
    print_login(format, &origin, &reply.principal, reply.expires_unix_ms);
    if flags.is_operator(matches) {
        output::remark(
            "note",
            &format!(
                "an operator's credentials were found on this machine and take precedence; to use \
                 this login instead, pass --server {origin}"
            ),
        );
    }
    Ok(())
}

fn print_login(format: Format, origin: &str, principal: &str, expires_unix_ms: u64) {
    let expires = Some(expires_unix_ms).filter(|ms| *ms > 0);
    if format == Format::Json {
        println!(
            "{:#}",
            json!({ "server": origin, "principal": principal, "expires_unix_ms": expires })
        );
    } else if principal.is_empty() {
        println!("using {origin}, whose authentication is off");
    } else {
        let until = expires
            .map(|ms| format!(" until {} UTC", output::moment(ms)))
            .unwrap_or_default();
        println!("logged in to {origin} as {principal}{until}");
    }
}

/// Asks the server to revoke the login's token, and returns whether the token was revoked. Returns `None` if the server
/// rejects the token. Such a rejection may be temporary, for example while the account is disabled.
async fn revoke(login: &Login, origin: &str) -> Result<Option<bool>, CommandError> {
    match access(login.at(origin)?)
        .await?
        .logout(request(LogoutRequest {}))
        .await
    {
        Err(status) if status.code() == tonic::Code::Unauthenticated => Ok(None),
        reply => Ok(Some(reply?.into_inner().is_revoked)),
    }
}

pub(crate) async fn logout(flags: &Access, format: Format) -> Result<(), CommandError> {
    let named = flags.server().map(server::origin).transpose()?;
    let (origin, login) = Logins::update(|logins| {
        let origin = named.unwrap_or_else(|| logins.current.clone());
        if logins.current == origin {
            logins.current.clear();
        }
        logins.servers.remove_entry(&origin)
    })?
    .ok_or_else(|| CommandError::Refused("there is no stored login".to_owned()))?;
    let is_revoked = if login.token.is_empty() {
        Some(true)
    } else {
        revoke(&login, &origin).await.map_err(|error| {
            CommandError::Refused(format!(
                "the login is removed from this machine, but revoking its token failed, so the \
                 token stays valid until it expires or is revoked: {error}"
            ))
        })?
    };
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "server": origin, "is_revoked": is_revoked == Some(true) })
        ),
        Format::Table if is_revoked.is_none() => println!(
            "logged out of {origin}, but the server did not accept the token and so has not \
             revoked it. If the account is only disabled, any copy of the token will work again \
             once the account is enabled"
        ),
        Format::Table if is_revoked == Some(true) => println!("logged out of {origin}"),
        Format::Table => {
            println!("logged out of {origin}; the token that you supplied at login stays valid")
        }
    }
    Ok(())
}

pub(crate) async fn whoami(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let who = client::access(endpoints)
        .await?
        .who_am_i(request(WhoAmIRequest {}))
        .await?
        .into_inner();
    let server = endpoints.server().map(|server| server.origin.as_str());
    if format == Format::Json {
        println!(
            "{:#}",
            json!({ "server": server, "principal": who.principal, "is_admin": who.is_admin, "owns": who.owns, "is_auditor": who.is_auditor, "roles": who.roles, "quotas": who.quotas })
        );
        return Ok(());
    }
    let name = if who.principal.is_empty() {
        "anybody (authentication is off)"
    } else {
        &who.principal
    };
    println!(
        "{name}{}",
        server
            .map(|origin| format!(" at {origin}"))
            .unwrap_or_default()
    );
    if who.is_admin && server.is_some() {
        println!("administers the registry");
    } else if !who.owns.is_empty() {
        println!("owns {}", who.owns.join(", "));
    }
    if who.is_auditor {
        println!("has the role auditor on *");
    }
    for role in who.roles.iter().filter(|_| !who.is_admin) {
        println!("has the role {role}");
    }
    for quota in &who.quotas {
        println!("has a quota: {}", output::quota(quota));
    }
    Ok(())
}
