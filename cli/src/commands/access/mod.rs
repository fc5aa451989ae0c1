//! Commands for accounts and permissions.

pub(crate) mod auth;
pub(crate) mod grant;
pub(crate) mod group;
pub(crate) mod robot;
pub(crate) mod token;
pub(crate) mod user;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::Path;

use proto::admin::{AccessChange, ListAccessRequest};
use proto::calls::Call;
use proto::resource::DisabledAccount;
use serde_json::json;
use tonic::Response;

use super::policy;
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};
use crate::plan;
use crate::small_files::read_input;

/// The maximum size of a password on standard input. It allows for OIDC ID tokens, which can be several kilobytes long.
const PASSWORD_INPUT_MAX_BYTES: u64 = 16 << 10;
const STALE_PULLS: &str = "A node that allows stale reads may serve pulls under the old rules and \
                           permissions until it has applied the change";

/// Prints the result of a change: the message `done`, or the details as JSON. Warnings go to standard error.
pub(super) fn report(format: Format, change: Response<AccessChange>, done: &str) {
    report_with(format, change.get_ref(), done, STALE_PULLS);
}

/// Like [`report`]. `effect` says what the change means for a node that has not confirmed it.
pub(super) fn report_with(format: Format, change: &AccessChange, done: &str, effect: &str) {
    warn(change, effect);
    match format {
        Format::Json => println!(
            "{:#}",
            json!({
                "revision": change.revision,
                "changed": change.changed,
                "unconfirmed_nodes": change.unconfirmed_nodes,
                "warnings": change.warnings,
            })
        ),
        Format::Table if change.changed == 0 => println!("nothing to change"),
        Format::Table => println!("{done}"),
    }
}

/// Submits a change that supports dry runs, and prints the result with [`report`].
pub(super) async fn change<Q: plan::Wire>(
    endpoints: &Endpoints,
    format: Format,
    call: Call<Q, AccessChange>,
    request: tonic::Request<Q>,
    done: &str,
) -> Result<(), CommandError> {
    report(
        format,
        plan::submit(endpoints, format, call, request).await?,
        done,
    );
    Ok(())
}

fn warn(change: &AccessChange, effect: &str) {
    for warning in &change.warnings {
        output::remark("warning", warning);
    }
    if !change.unconfirmed_nodes.is_empty() {
        let nodes = output::node_ids(change.unconfirmed_nodes.iter().copied());
        let text = format!("{nodes} did not confirm the change. {effect}");
        output::remark("warning", &text);
    }
}

/// Fetches all resources of the given kind, as pairs of name and resource.
pub(super) async fn all<M: prost::Message + Default>(
    endpoints: &Endpoints,
    kind: &str,
) -> Result<Vec<(String, M)>, CommandError> {
    let mut access = client::access(endpoints).await?;
    let mut found: Vec<(String, M)> = Vec::new();
    loop {
        let request = client::request(ListAccessRequest {
            kind: kind.to_owned(),
            after: found
                .last()
                .map(|(name, _)| name.clone())
                .unwrap_or_default(),
        });
        let page = access.list(request).await?.into_inner().resources;
        if page.is_empty() {
            return Ok(found);
        }
        for resource in page {
            let body = M::decode(resource.body)
                .map_err(|error| CommandError::Refused(error.to_string()))?;
            found.push((resource.name, body));
        }
    }
}

/// Returns the disabled accounts, as subjects such as `user:ann`.
async fn disabled(endpoints: &Endpoints) -> Result<BTreeSet<String>, CommandError> {
    let accounts = all::<DisabledAccount>(endpoints, "disabled").await?;
    Ok(accounts.into_iter().map(|(subject, _)| subject).collect())
}

async fn disable(
    endpoints: &Endpoints,
    format: Format,
    account: String,
) -> Result<(), CommandError> {
    policy::set(
        endpoints,
        format,
        "disabled",
        json!({ "account": account }),
        &format!("disabled {account}"),
    )
    .await
}

async fn enable(
    endpoints: &Endpoints,
    format: Format,
    account: String,
) -> Result<(), CommandError> {
    policy::unset(
        endpoints,
        format,
        "disabled",
        &account,
        &format!("enabled {account}"),
    )
    .await
}

/// Returns `kind:name`, without repeating the prefix if `name` already has it.
fn subject(kind: &str, name: &str) -> String {
    format!("{kind}:{}", bare(kind, name))
}

fn bare<'n>(kind: &str, name: &'n str) -> &'n str {
    name.strip_prefix(kind)
        .and_then(|rest| rest.strip_prefix(':'))
        .unwrap_or(name)
}

/// Reads a password from standard input if `is_piped`, and otherwise prompts for it on the terminal.
pub(super) fn read_password(is_piped: bool, prompt: &str) -> Result<String, CommandError> {
    let usage = |message: &str| CommandError::Usage(message.to_owned());
    if is_piped {
        let bytes = read_input(Path::new("-"), PASSWORD_INPUT_MAX_BYTES)?;
        let text = input::text(&bytes).map_err(|_| usage("the password is not UTF-8"))?;
        let password = text.trim_end_matches(['\r', '\n']);
        // `echo` in cmd.exe writes the space before its redirection too.
        if password != password.trim() {
            crate::output::remark(
                "note",
                "the password starts or ends with a space, which is a part of it",
            );
        }
        Ok(password.to_owned())
    } else if std::io::stdin().is_terminal() {
        rpassword::prompt_password(prompt).map_err(|error| usage(&error.to_string()))
    } else {
        Err(usage(
            "there is no terminal to prompt on; use --password-stdin",
        ))
    }
}
