//! `clusterctl token`.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use proto::admin::{CreateTokenRequest, RevokeTokenRequest};
use proto::calls;
use proto::resource::{AccessToken, TokenUse};
use serde_json::json;

use super::{all, change};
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
        #[command(flatten)]
        limit: Limit,
    },
    /// List tokens, without their secrets.
    List,
    /// Revoke a token.
    Revoke {
        /// The token's ID, or the token itself.
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Lifetime of the token, such as 12h or 30d, or never.
    #[arg(long, default_value = "90d", value_parser = lifetime_ms, value_name = "DURATION")]
    expires: u64,
    /// A description of the token's purpose.
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "TEXT"
    )]
    pub(super) description: String,
}

#[derive(Debug, Default, Args)]
pub(crate) struct Limit {
    /// Limit the token to this role, such as pull. With --repos the default is maintain. A token never has more rights
    /// than its owner.
    #[arg(long)]
    role: Option<String>,
    /// Limit the token to these repositories, such as 'team/*'.
    #[arg(long = "repos", value_name = "PATTERN", value_delimiter = ',')]
    repositories: Vec<String>,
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
        Command::Create {
            owner,
            options,
            limit,
        } => create(endpoints, format, owner, options, limit).await?,
        Command::Revoke { id } => {
            change(
                endpoints,
                format,
                calls::access::REVOKE_TOKEN,
                request(RevokeTokenRequest { id }),
                "revoked the token",
            )
            .await?;
        }
        Command::List => list(endpoints, format).await?,
    }
    Ok(())
}

async fn list(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let uses = BTreeMap::from_iter(all::<TokenUse>(endpoints, "token-use").await?);
    let used = |id: &String| uses.get(id).map(|used| used.unix_ms);
    let is_expired = |token: &AccessToken| (1..=output::now_ms()).contains(&token.expires_unix_ms);
    output::list(
        format,
        &all::<AccessToken>(endpoints, "token").await?,
        [
            "ID",
            "OWNER",
            "EXPIRES (UTC)",
            "DESCRIPTION",
            "LAST USE (UTC)",
            "LIMIT",
        ],
        |(id, token)| {
            [
                id.clone(),
                token.owner.clone(),
                expiry(token.expires_unix_ms) + if is_expired(token) { " (expired)" } else { "" },
                token.description.clone(),
                used(id).map_or("-".to_owned(), output::moment),
                format!("{} {}", token.role, token.repositories.join(","))
                    .trim()
                    .to_owned(),
            ]
        },
        |(id, token)| {
            json!({
                "id": id,
                "owner": token.owner,
                "expires_unix_ms": Some(token.expires_unix_ms).filter(|ms| *ms > 0),
                "is_expired": is_expired(token),
                "description": token.description,
                "role": token.role,
                "repositories": token.repositories,
                "last_used_unix_ms": used(id),
            })
        },
    );
    Ok(())
}

/// Creates a token and prints it. Only the token goes to standard output, so that a script can capture it.
pub(super) async fn create(
    endpoints: &Endpoints,
    format: Format,
    owner: String,
    options: Options,
    limit: Limit,
) -> Result<(), CommandError> {
    let username = owner.rsplit(':').next().unwrap_or_default().to_lowercase();
    let is_limited = limit.role.is_some() || !limit.repositories.is_empty();
    let wanted = CreateTokenRequest {
        owner,
        lifetime_ms: options.expires,
        description: options.description,
        role: limit.role.unwrap_or_default(),
        repositories: limit.repositories,
    };
    let mut access = client::access(endpoints).await?;
    let created = access.create_token(request(wanted)).await?.into_inner();
    // An old node that responds slowly escapes the version check and ignores the limits. Revoke the token that it created.
    if is_limited && !created.is_limited {
        access
            .revoke_token(request(RevokeTokenRequest { id: created.id }))
            .await?;
        return Err(CommandError::Refused(
            "this node cannot limit tokens with --role or --repos; upgrade every node first"
                .to_owned(),
        ));
    }
    for warning in &created.warnings {
        output::remark("warning", warning);
    }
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
