//! `clusterctl token`.

use clap::{Args, Subcommand};
use proto::admin::{CreateTokenRequest, RevokeTokenRequest};
use proto::resource::AccessToken;
use serde_json::json;

use super::{all, report};
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a token to use as a password, and print it once.
    Create {
        /// NAME, user:NAME or robot:NAME: a local user or a robot.
        owner: String,
        #[command(flatten)]
        options: Options,
    },
    /// List tokens, without their secrets.
    List,
    /// Revoke a token.
    Revoke {
        /// Its ID, or the token itself.
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Lifetime of the token, such as 12h or 30d, or never.
    #[arg(long, default_value = "90d", value_parser = lifetime_ms, value_name = "DURATION")]
    expires: u64,
    /// What it is for.
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "TEXT"
    )]
    pub(super) description: String,
}

fn lifetime_ms(text: &str) -> Result<u64, input::DurationError> {
    if text.eq_ignore_ascii_case("never") {
        return Ok(0);
    }
    crate::values::period_ms(text)
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Create { owner, options } => create(endpoints, format, owner, options).await?,
        Command::Revoke { id } => {
            let change = client::access(endpoints)
                .await?
                .revoke_token(request(RevokeTokenRequest { id }))
                .await?;
            report(format, change, "revoked the token");
        }
        Command::List => output::list(
            format,
            &all::<AccessToken>(endpoints, "token").await?,
            ["ID", "OWNER", "EXPIRES (UTC)", "DESCRIPTION"],
            |(id, token)| {
                [
                    id.clone(),
                    token.owner.clone(),
                    expiry(token.expires_unix_ms),
                    token.description.clone(),
                ]
            },
            |(id, token)| {
                json!({
                    "id": id,
                    "owner": token.owner,
                    "expires_unix_ms": Some(token.expires_unix_ms).filter(|ms| *ms > 0),
                    "description": token.description,
                })
            },
        ),
    }
    Ok(())
}

/// Standard output gets the token alone, so that a script can capture it.
pub(super) async fn create(
    endpoints: &Endpoints,
    format: Format,
    owner: String,
    options: Options,
) -> Result<(), CommandError> {
    let username = owner.rsplit(':').next().unwrap_or_default().to_lowercase();
    let wanted = CreateTokenRequest {
        owner,
        lifetime_ms: options.expires,
        description: options.description,
    };
    let created = client::access(endpoints)
        .await?
        .create_token(request(wanted))
        .await?
        .into_inner();
    match format {
        Format::Json => println!(
            "{:#}",
            json!({
                "id": created.id,
                "username": username,
                "token": created.token,
                "expires_unix_ms": Some(created.expires_unix_ms).filter(|ms| *ms > 0),
            })
        ),
        Format::Table => {
            let expiry = expiry(created.expires_unix_ms);
            eprintln!(
                "Log in as {username} with this token. It is not shown again. Expires (UTC): {expiry}"
            );
            println!("{}", created.token);
        }
    }
    Ok(())
}

fn expiry(unix_ms: u64) -> String {
    match unix_ms {
        0 => "never".to_owned(),
        unix_ms => output::moment(unix_ms),
    }
}
