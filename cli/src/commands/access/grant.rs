//! `clusterctl grant`.

use clap::{Args, Subcommand};
use proto::admin::GrantRequest;
use proto::resource::Grant;
use serde_json::json;

use super::{all, change};
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Give a subject a role on repositories.
    Add(Grants),
    /// Remove a grant. Give the same subject, role and pattern as for `grant add`.
    Remove(Grants),
    /// List grants.
    List {
        /// List only the grants of this subject.
        subject: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Grants {
    /// user:NAME, robot:NAME, group:NAME, authenticated or anonymous.
    subject: String,
    /// pull, create (new tags only), push, maintain (also deletes), owner (also manages the team's access and rules) or
    /// admin.
    role: String,
    /// Repository patterns, in quotes; * matches any characters, including /.
    #[arg(required = true, value_name = "PATTERN")]
    repositories: Vec<String>,
}

impl Grants {
    fn described(&self) -> String {
        format!("{} on {}", self.role, self.repositories.join(", "))
    }

    fn request(self) -> tonic::Request<GrantRequest> {
        request(GrantRequest {
            subject: self.subject,
            role: self.role,
            repositories: self.repositories,
        })
    }
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add(grants) => {
            let done = format!("granted {} to {}", grants.described(), grants.subject);
            change(
                endpoints,
                format,
                "Access/AddGrants",
                grants.request(),
                &done,
            )
            .await?;
        }
        Command::Remove(grants) => {
            let done = format!("revoked {} from {}", grants.described(), grants.subject);
            change(
                endpoints,
                format,
                "Access/RemoveGrants",
                grants.request(),
                &done,
            )
            .await?;
        }
        Command::List { subject } => {
            let mut grants = all::<Grant>(endpoints, "grant").await?;
            grants.retain(|(_, grant)| {
                subject
                    .as_ref()
                    .is_none_or(|subject| subject.to_lowercase() == grant.subject)
            });
            output::list(
                format,
                &grants,
                ["SUBJECT", "ROLE", "REPOSITORIES"],
                |(_, grant)| [&grant.subject, &grant.role, &grant.repositories].map(String::clone),
                |(_, grant)| json!({ "subject": grant.subject, "role": grant.role, "repositories": grant.repositories }),
            );
        }
    }
    Ok(())
}
