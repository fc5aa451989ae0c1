//! `clusterctl grant`.

use clap::{Args, Subcommand};
use proto::admin::{GrantRequest, HeldRole, RepositoryAccessRequest};
use proto::calls;
use proto::resource::{Grant, Membership};
use serde_json::json;

use super::{all, change};
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Give a subject a role on repositories.
    Add(Grants),
    /// Remove a grant. Give the same subject, role and pattern as for `grant add`.
    Remove(Grants),
    /// List grants, or show who has access to a repository.
    List {
        /// Give a user, robot or group to list its direct grants. Give a repository or a pattern to list everybody who
        /// has a role on it, including through groups and wider patterns.
        #[arg(value_name = "SUBJECT|REPOSITORY")]
        subject: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Grants {
    /// user:NAME, robot:NAME, group:NAME, authenticated or anonymous.
    subject: String,
    /// pull, create (new tags only), push, maintain (also deletes), owner (also manages the team's access and rules),
    /// admin, or auditor (reads the audit log and the settings, only on '*').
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
                calls::access::ADD_GRANTS,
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
                calls::access::REMOVE_GRANTS,
                grants.request(),
                &done,
            )
            .await?;
        }
        Command::List {
            subject: Some(name),
        } if !is_subject(&name) => {
            list_access(endpoints, format, name).await?;
        }
        Command::List { subject } => {
            let mut grants = all::<Grant>(endpoints, "grant").await?;
            grants.retain(|(_, grant)| {
                subject
                    .as_ref()
                    .is_none_or(|subject| subject.to_lowercase() == grant.subject)
            });
            if let Some(subject) = &subject {
                note_groups(endpoints, &subject.to_lowercase()).await;
            }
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

/// Prints a note for each group of an account, because the account's list of grants omits those of its groups. Prints
/// nothing if the caller may not list memberships.
async fn note_groups(endpoints: &Endpoints, subject: &str) {
    let memberships = all::<Membership>(endpoints, "membership").await;
    for (_, membership) in memberships.unwrap_or_default() {
        if membership.member == subject {
            let group = format!("group:{}", membership.group);
            output::remark("note", &format!("{subject} also has the grants of {group}"));
        }
    }
}

fn is_subject(text: &str) -> bool {
    text.contains(':') || ["anonymous", "authenticated"].contains(&&*text.to_lowercase())
}

async fn list_access(
    endpoints: &Endpoints,
    format: Format,
    repositories: String,
) -> Result<(), CommandError> {
    let wanted = request(RepositoryAccessRequest { repositories });
    let mut access = client::access(endpoints).await?;
    let listed = access.list_repository_access(wanted).await?.into_inner();
    let row = |one: &HeldRole| {
        let state = if one.is_disabled { "disabled" } else { "" }.to_owned();
        [
            &one.subject,
            &one.role,
            &one.repositories,
            &one.through,
            &state,
        ]
        .map(String::clone)
    };
    let columns = ["SUBJECT", "ROLE", "REPOSITORIES", "THROUGH", "STATE"];
    output::list(format, &listed.roles, columns, row, |one| json!(one));
    output::notes(&listed.notes);
    Ok(())
}
