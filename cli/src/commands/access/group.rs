//! `clusterctl group`.

use std::collections::BTreeMap;

use clap::Subcommand;
use proto::admin::GroupRequest;
use proto::calls;
use proto::resource::Membership;
use serde_json::json;

use super::{all, change, subject};
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add members to a group. A group exists for as long as it has members.
    Add {
        /// Group name.
        group: String,
        /// NAME, user:NAME or robot:NAME.
        #[arg(required = true)]
        members: Vec<String>,
    },
    /// Remove members from a group. If no members are given, remove the whole group and its grants.
    Remove {
        /// Group name.
        group: String,
        /// NAME, user:NAME or robot:NAME.
        members: Vec<String>,
    },
    /// List local groups and their members.
    List,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add { group, members } => {
            let done = format!(
                "added {} to {}",
                members.join(", "),
                subject("group", &group)
            );
            change(
                endpoints,
                format,
                calls::access::ADD_MEMBERS,
                request(GroupRequest { group, members }),
                &done,
            )
            .await?;
        }
        Command::Remove { group, members } => {
            let done = match members.as_slice() {
                [] => format!("removed {}", subject("group", &group)),
                members => format!(
                    "removed {} from {}",
                    members.join(", "),
                    subject("group", &group)
                ),
            };
            change(
                endpoints,
                format,
                calls::access::REMOVE_MEMBERS,
                request(GroupRequest { group, members }),
                &done,
            )
            .await?;
        }
        Command::List => {
            let mut groups = BTreeMap::<String, Vec<String>>::new();
            for (_, membership) in all::<Membership>(endpoints, "membership").await? {
                groups
                    .entry(membership.group)
                    .or_default()
                    .push(membership.member);
            }
            output::list(
                format,
                &Vec::from_iter(groups),
                ["NAME", "MEMBERS"],
                |(name, members)| [name.clone(), members.join(", ")],
                |(name, members)| json!({ "name": name, "members": members }),
            );
        }
    }
    Ok(())
}
