//! `clusterctl robot`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use proto::admin::{AddRobotRequest, RemoveAccountRequest};
use proto::calls;
use proto::resource::{Claim, OidcTrust, Robot};
use serde_json::{Value, json};

use super::{all, bare, disable, disabled, enable, report, subject, token, warn};
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::plan;
use crate::small_files::read_input;

const JWKS_MAX_BYTES: u64 = 128 * 1024;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a robot and print its token once. With --oidc-issuer, no token is created, and the robot logs in with OIDC
    /// ID tokens. To replace a robot's token later, run `token create robot:NAME`, and `token revoke` for the old one.
    Add {
        /// Robot name.
        name: String,
        #[command(flatten)]
        token: token::Options,
        #[command(flatten)]
        oidc: Oidc,
        /// Replace an existing robot's OIDC settings, and keep its grants.
        #[arg(long, requires = "oidc_issuer")]
        replace: bool,
        /// Let the owners of this repository pattern manage the robot and create its tokens.
        #[arg(long, value_name = "PATTERN")]
        team: Option<String>,
    },
    /// Remove a robot with its grants, memberships and tokens.
    Remove {
        /// Robot name.
        name: String,
    },
    /// Refuse every login, session and token of a robot until `robot enable`. Nothing is removed.
    Disable {
        /// Robot name.
        name: String,
    },
    /// Undo `robot disable`.
    Enable {
        /// Robot name.
        name: String,
    },
    /// List robots.
    List,
}

#[derive(Debug, Args)]
pub(crate) struct Oidc {
    /// Accept ID tokens of this issuer as the robot's password.
    #[arg(long, value_name = "URL", requires_all = ["oidc_audience", "claims"], conflicts_with = "expires")]
    oidc_issuer: Option<String>,
    /// The audience that ID tokens must have, such as the registry's host name.
    #[arg(long, value_name = "AUDIENCE", requires = "oidc_issuer")]
    oidc_audience: Option<String>,
    /// A claim that ID tokens must have; * matches any characters. May be repeated.
    #[arg(long = "claim", value_name = "NAME=PATTERN", value_parser = claim, requires = "oidc_issuer")]
    claims: Vec<Claim>,
    /// The issuer's public keys, if nodes cannot fetch them; - for standard input.
    #[arg(long, value_name = "FILE", requires = "oidc_issuer")]
    jwks_file: Option<PathBuf>,
}

impl Oidc {
    fn trust(self) -> Result<Option<OidcTrust>, CommandError> {
        let jwks = self
            .jwks_file
            .map(|path| read_input(&path, JWKS_MAX_BYTES))
            .transpose()?;
        if jwks.as_ref().is_some_and(Vec::is_empty) {
            return Err(CommandError::Usage("--jwks-file is empty".to_owned()));
        }
        Ok(self.oidc_issuer.map(|issuer| OidcTrust {
            issuer,
            audience: self.oidc_audience.unwrap_or_default(),
            claims: self.claims,
            jwks: input::lossy_text(&jwks.unwrap_or_default()).into_owned(),
        }))
    }
}

fn claim(text: &str) -> Result<Claim, &'static str> {
    let (name, pattern) = text.split_once('=').ok_or("expected NAME=PATTERN")?;
    Ok(Claim {
        name: name.to_owned(),
        pattern: pattern.to_owned(),
    })
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add {
            name,
            token,
            oidc,
            replace,
            team,
        } => {
            let robot = Robot {
                description: token.description.clone(),
                oidc: oidc.trust()?,
                team: team.unwrap_or_default(),
            };
            let (has_token, subject) = (robot.oidc.is_none(), subject("robot", &name));
            let wanted = AddRobotRequest {
                name: bare("robot", &name).to_owned(),
                robot: Some(robot),
                replace,
            };
            let change =
                plan::submit(endpoints, format, calls::access::ADD_ROBOT, request(wanted)).await?;
            if !has_token {
                report(format, change, &format!("saved {subject}"));
                return Ok(());
            }
            warn(change.get_ref(), super::STALE_PULLS);
            let retry = endpoints.command(&format!("token create {subject}"));
            let created =
                token::create(endpoints, format, subject, token, token::Limit::default()).await;
            created.inspect_err(|_| {
                eprintln!("clusterctl: the robot was added without a token; run: {retry}")
            })?;
        }
        Command::Remove { name } => {
            let subject = subject("robot", &name);
            let done = format!("removed {subject}");
            super::change(
                endpoints,
                format,
                calls::access::REMOVE_ACCOUNT,
                request(RemoveAccountRequest { subject }),
                &done,
            )
            .await?;
        }
        Command::Disable { name } => disable(endpoints, format, subject("robot", &name)).await?,
        Command::Enable { name } => enable(endpoints, format, subject("robot", &name)).await?,
        Command::List => list(endpoints, format).await?,
    }
    Ok(())
}

async fn list(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let disabled = disabled(endpoints).await?;
    let is_disabled = |name: &str| disabled.contains(&subject("robot", name));
    output::list(
        format,
        &all::<Robot>(endpoints, "robot").await?,
        ["NAME", "LOGIN", "DESCRIPTION", "TEAM"],
        |(name, robot)| {
            [
                name.clone(),
                if is_disabled(name) {
                    "disabled".to_owned()
                } else {
                    robot.oidc.as_ref().map_or("token".to_owned(), described)
                },
                robot.description.clone(),
                robot.team.clone(),
            ]
        },
        |(name, robot)| {
            json!({
                "name": name, "description": robot.description, "oidc": robot.oidc.as_ref().map(as_json),
                "is_disabled": is_disabled(name), "team": robot.team,
            })
        },
    );
    Ok(())
}

fn claims(trust: &OidcTrust) -> Vec<String> {
    trust
        .claims
        .iter()
        .map(|claim| format!("{}={}", claim.name, claim.pattern))
        .collect()
}

fn described(trust: &OidcTrust) -> String {
    format!(
        "{} aud={} {}",
        trust.issuer,
        trust.audience,
        claims(trust).join(" ")
    )
}

fn as_json(trust: &OidcTrust) -> Value {
    json!({ "issuer": trust.issuer, "audience": trust.audience, "claims": claims(trust), "has_jwks": !trust.jwks.is_empty() })
}
