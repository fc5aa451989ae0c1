//! `clusterctl user`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use input::counted;
use proto::admin::{
    BindUserRequest, ImportUsersRequest, ListedUser, PutUserRequest, RemoveAccountRequest,
    WhoAmIRequest,
};
use proto::calls;
use proto::resource::Membership;
use serde_json::json;

use super::{all, bare, change, disable, disabled, enable, read_password, report, subject};
use crate::client::{self, CommandError, Endpoints, request};
use crate::commands::policy;
use crate::output::{self, Format};
use crate::small_files::read_input;

const HTPASSWD_MAX_BYTES: u64 = 3 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a user. The user has no permissions until you run `grant add`.
    Add(WithPassword),
    /// Change a user's password. This needs an administrator or an operator.
    ///
    /// To change your own password, open the page /ui/account of the registry.
    Passwd(WithPassword),
    /// Remove a user, whatever their login source, together with their grants, memberships, tokens and sessions.
    ///
    /// With htpasswd, LDAP or client certificates, the name stays locked out until `user unlock`.
    Remove {
        /// User name.
        name: String,
    },
    /// Allow a removed user to log in by htpasswd, LDAP or certificate again. `get user-lock` lists the locked names.
    Unlock {
        /// User name.
        name: String,
    },
    /// Give a user name and its grants to an account at the single sign-on provider.
    ///
    /// A first sign-on is refused until you run this command if the name has grants or belongs to an LDAP user. The
    /// login page then shows the command. Check that the person who sends it to you should have the name.
    Bind {
        /// User name.
        name: String,
        /// The provider's ID of the account, which is the claim `sub` of its ID tokens.
        #[arg(allow_hyphen_values = true)]
        id: String,
    },
    /// Detach a user name from its single sign-on account. `get sso-identity` lists the names.
    ///
    /// The sessions and tokens of the current account are revoked. The name keeps its grants, and `user bind` gives it
    /// to another account.
    Unbind {
        /// User name.
        name: String,
    },
    /// Refuse every login, session and token of a user until `user enable`. Nothing is removed.
    Disable {
        /// User name.
        name: String,
    },
    /// Undo `user disable`.
    Enable {
        /// User name.
        name: String,
    },
    /// List local users, and those who have logged in through another login source, with their last login.
    List,
    /// Add the users of an htpasswd file with bcrypt hashes. Existing users keep their passwords, and removed users are
    /// skipped.
    Import {
        /// The file, or - for standard input.
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct WithPassword {
    /// User name; letter case is ignored.
    name: String,
    /// Read the password from standard input instead of prompting.
    #[arg(long)]
    password_stdin: bool,
}

impl WithPassword {
    fn request(&self, exists: bool) -> Result<PutUserRequest, CommandError> {
        Ok(PutUserRequest {
            name: bare("user", &self.name).to_owned(),
            password: self.password()?,
            exists,
        })
    }

    fn password(&self) -> Result<String, CommandError> {
        let password = read_password(self.password_stdin, "Password: ")?;
        if !self.password_stdin && read_password(false, "Repeat the password: ")? != password {
            return Err(CommandError::Usage("the passwords differ".to_owned()));
        }
        Ok(password)
    }
}

/// Refuses a login that cannot set passwords, before its user is asked to type one.
async fn require_admin(endpoints: &Endpoints) -> Result<(), CommandError> {
    let mut access = client::access(endpoints).await?;
    let caller = access.who_am_i(request(WhoAmIRequest {})).await?;
    if caller.get_ref().is_admin {
        return Ok(());
    }
    Err(CommandError::Denied(
        "this command needs the role admin on *. To change your own password, open the page /ui/account of the registry"
            .to_owned(),
    ))
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let access = async || client::access(endpoints).await;
    match command {
        Command::Add(user) => {
            let wanted = user.request(false)?;
            let change = access().await?.put_user(request(wanted)).await?;
            report(
                format,
                change,
                &format!("added {}", subject("user", &user.name.to_lowercase())),
            );
        }
        Command::Passwd(user) => {
            require_admin(endpoints).await?;
            let wanted = user.request(true)?;
            let change = access().await?.put_user(request(wanted)).await?;
            report(format, change, "changed the password");
        }
        Command::Remove { name } => {
            let subject = subject("user", &name);
            let done = format!("removed {subject}");
            change(
                endpoints,
                format,
                calls::access::REMOVE_ACCOUNT,
                request(RemoveAccountRequest { subject }),
                &done,
            )
            .await?;
        }
        Command::Import { file } => {
            let htpasswd = read_input(&file, HTPASSWD_MAX_BYTES)?.into();
            let change = access()
                .await?
                .import_users(ImportUsersRequest { htpasswd })
                .await?;
            let done = format!("imported {}", counted(change.get_ref().changed, "user"));
            report(format, change, &done);
        }
        Command::Unlock { name } => {
            release(endpoints, format, "user-lock", &name, "unlocked").await?
        }
        Command::Bind { name, id } => {
            let done = format!("bound {}", subject("user", &name.to_lowercase()));
            let wanted = request(BindUserRequest { name, subject: id });
            report(format, access().await?.bind_user(wanted).await?, &done);
        }
        Command::Unbind { name } => {
            release(endpoints, format, "sso-identity", &name, "unbound").await?
        }
        Command::Disable { name } => disable(endpoints, format, subject("user", &name)).await?,
        Command::Enable { name } => enable(endpoints, format, subject("user", &name)).await?,
        Command::List => list(endpoints, format).await?,
    }
    Ok(())
}

/// Frees a user name by deleting the resource that reserves it: a lock or a single sign-on identity, depending on
/// `kind`.
async fn release(
    endpoints: &Endpoints,
    format: Format,
    kind: &str,
    name: &str,
    done: &str,
) -> Result<(), CommandError> {
    let name = bare("user", name).to_lowercase();
    let done = format!("{done} {}", subject("user", &name));
    policy::unset(endpoints, format, kind, &name, &done).await
}

async fn list(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let mut groups = std::collections::BTreeMap::<String, Vec<String>>::new();
    for (_, membership) in all::<Membership>(endpoints, "membership").await? {
        groups
            .entry(membership.member)
            .or_default()
            .push(membership.group);
    }
    let users = all::<ListedUser>(endpoints, "user").await?.into_iter();
    let users = Vec::from_iter(users.map(|(name, user)| {
        (
            groups.remove(&subject("user", &name)).unwrap_or_default(),
            ListedUser { name, ..user },
        )
    }));
    let disabled = disabled(endpoints).await?;
    let is_disabled = |name: &str| disabled.contains(&subject("user", name));
    output::list(
        format,
        &users,
        [
            "NAME",
            "GROUPS",
            "STATE",
            "SOURCE",
            "LAST LOGIN (UTC)",
            "GROUPS AT THAT LOGIN",
        ],
        |(groups, user)| {
            [
                user.name.clone(),
                groups.join(", "),
                if is_disabled(&user.name) {
                    "disabled"
                } else {
                    "enabled"
                }
                .to_owned(),
                user.source.clone(),
                user.last_login_unix_ms
                    .map_or("-".to_owned(), output::moment),
                user.source_groups.join(", "),
            ]
        },
        |(groups, user)| {
            let mut entry = json!(user);
            (entry["groups"], entry["is_disabled"]) =
                (json!(groups), json!(is_disabled(&user.name)));
            entry
        },
    );
    Ok(())
}
