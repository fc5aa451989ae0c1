//! `clusterctl auth`.

use std::collections::BTreeMap;

use clap::Subcommand;
use proto::admin::{
    AuthStatus, CanIReply, CanIRequest, GetAuthRequest, RotateTokenKeyRequest, SetAuthRequest,
};
use serde_json::json;

use super::report;
use crate::client::{self, CommandError, Endpoints, request};
use crate::commands::policy;
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Turn authentication on, so that every request needs a grant. Exits with 1 if a node has not confirmed the
    /// change.
    Enable,
    /// Turn logins off. Each node then serves only its own machine, unless it has http.open. Accounts and grants are kept.
    Disable,
    /// Show whether authentication is on, and the login sources of each node.
    Status,
    /// Show whether a subject may do an action, and why. Exits with 1 if not.
    CanI {
        /// user:NAME, robot:NAME, group:NAME or anonymous.
        subject: String,
        /// pull, create, push, overwrite, delete, owner or admin.
        action: String,
        /// Repository name.
        repository: String,
        /// Assume that LDAP reports this group. May be repeated.
        #[arg(long = "group", value_name = "NAME")]
        groups: Vec<String>,
    },
    /// Set the requirements for new passwords of local users. `get password-policy` shows them.
    PasswordPolicy {
        /// The minimum number of characters.
        #[arg(long, value_name = "COUNT")]
        min_length: u32,
    },
    /// Replace the key that signs bearer tokens. The key is also replaced automatically every day.
    RotateKey {
        /// Invalidate all bearer tokens now. Clients get new tokens by logging in with their passwords.
        #[arg(long)]
        revoke: bool,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let mut access = client::access(endpoints).await?;
    match command {
        Command::Enable => {
            let change = access
                .set_auth(request(SetAuthRequest { enabled: true }))
                .await?;
            let is_everywhere = change.get_ref().unconfirmed_nodes.is_empty();
            report(format, change, "authentication is on");
            if !is_everywhere {
                return Err(CommandError::Unavailable(
                    "a node that has not confirmed the change may still serve pulls without a \
                     login; stop, reconnect or remove that node, and run this command again"
                        .to_owned(),
                ));
            }
        }
        Command::Disable => {
            let change = access
                .set_auth(request(SetAuthRequest { enabled: false }))
                .await?;
            report(
                format,
                change,
                "authentication is off: each node serves only its own machine, or everybody if it has http.open = true",
            );
        }
        Command::PasswordPolicy { min_length } => {
            let (entry, done) = (json!({ "min_length": min_length }), "saved the policy");
            policy::set(endpoints, format, "password-policy", entry, done).await?;
        }
        Command::RotateKey { revoke } => {
            let change = access
                .rotate_token_key(request(RotateTokenKeyRequest { revoke }))
                .await?;
            report(format, change, "rotated the token key");
        }
        Command::Status => {
            print_status(
                format,
                access
                    .get_auth(request(GetAuthRequest { of_cluster: true }))
                    .await?
                    .get_ref(),
            );
        }
        Command::CanI {
            subject,
            action,
            repository,
            groups,
        } => {
            let asked = CanIRequest {
                subject,
                action,
                repository,
                groups,
            };
            print_decision(format, access.can_i(request(asked)).await?.get_ref())?;
        }
    }
    Ok(())
}

fn print_status(format: Format, status: &AuthStatus) {
    let of_cluster = status.cluster_sources.iter();
    if format == Format::Json {
        let nodes: BTreeMap<_, _> = of_cluster.map(|one| (&one.source, &one.nodes)).collect();
        let status = json!({
            "enabled": status.enabled,
            "sources": status.sources,
            "cluster_sources": nodes,
            "unreachable_nodes": status.unreachable_nodes,
        });
        return println!("{status:#}");
    }
    let ids = |nodes: &[u64]| Vec::from_iter(nodes.iter().map(u64::to_string)).join(" ");
    let sources: Vec<_> = of_cluster
        .map(|one| format!(", {} (on node {})", one.source, ids(&one.nodes)))
        .collect();
    println!(
        "authentication is {}",
        if status.enabled { "on" } else { "off" }
    );
    println!("login sources: local users, robots{}", sources.concat());
    if !status.unreachable_nodes.is_empty() {
        println!(
            "the login sources of unreachable nodes are unknown: node {}",
            ids(&status.unreachable_nodes)
        );
    }
}

fn print_decision(format: Format, reply: &CanIReply) -> Result<(), CommandError> {
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "allowed": reply.allowed, "reason": reply.reason })
        ),
        Format::Table => println!(
            "{}: {}",
            if reply.allowed { "yes" } else { "no" },
            reply.reason
        ),
    }
    if reply.allowed {
        Ok(())
    } else {
        Err(CommandError::Refused("not allowed".to_owned()))
    }
}
