//! UI pages for managing users, robots, groups, grants and tokens.

use std::slice::from_ref;

use access::kinds::{Disabled, Grants, Memberships, Robots};
use access::{AccessError, Credentials};
use admin::{AdminError, ListedToken, Principal};
use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use metadata::resource::{Invalid, Kind, Stored};
use proto::admin::{ApplyRequest, CreateTokenReply, CreateTokenRequest, ListedUser};
use proto::resource as pb;
use serde::Deserialize;

use super::page::{described, items, noted, page, redirect};
use super::show::ShowNumber as _;
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const SECTION: &str = "access";

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/access/users", get(users).post(change_user))
        .route("/ui/access/robots", get(robots).post(change_robot))
        .route("/ui/access/groups", get(groups).post(change_group))
        .route("/ui/access/grants", get(grants).post(change_grant))
        .route("/ui/access/tokens", get(tokens).post(change_token))
        .route("/ui/account", get(account).post(change_token))
        .route("/ui/account/password", post(change_own_password))
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    #[default]
    Add,
    Remove,
    Password,
    Disable,
    Enable,
}

/// The combined fields of all forms in this module. Each form sends only some of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    action: Action,
    name: String,
    password: String,
    current: String,
    description: String,
    subject: String,
    role: String,
    repositories: String,
    days: u32,
}

#[derive(Deserialize)]
struct After {
    after: Option<String>,
}

/// Returns one page of resources, and the cursor for the next page.
async fn listed<K: Kind>(
    call: &Call,
    page: After,
) -> Result<(Vec<Stored<K::Body>>, Option<String>)> {
    let items = call
        .services
        .admin
        .list::<K>(&call.who, page.after.as_deref())
        .await?;
    let next = items.get(admin::PAGE - 1).map(|last| last.name.clone());
    Ok((items, next))
}

async fn disabled_accounts(call: &Call) -> Result<Vec<String>> {
    let listed = call
        .services
        .governance
        .get(&call.who, &[Disabled::NAME.to_owned()])
        .await?;
    Ok(listed.into_iter().map(|one| one.name).collect())
}

fn is_among(accounts: &[String], kind: &str, name: &str) -> bool {
    accounts.contains(&format!("{kind}:{name}"))
}

async fn switch(call: &Call, action: Action, account: String) -> admin::Result<String> {
    let governance = &call.services.governance;
    if action == Action::Enable {
        return described(
            governance.remove(&call.who, Disabled::NAME, &account).await,
            format!("Enabled {account}."),
        );
    }
    let document = serde_json::json!({ Disabled::NAME: [{ "account": account }] }).to_string();
    let reply = governance
        .apply(
            &call.who,
            &ApplyRequest {
                document,
                ..ApplyRequest::default()
            },
        )
        .await?;
    Ok(noted(
        format!("Disabled {account}."),
        reply.change.unwrap_or_default().warnings,
    ))
}

macro_rules! list_page {
    ($handler:ident, $page:ident, $kind:ty, $title:literal, $template:literal $(, $disabled:ident)?) => {
        #[derive(Template)]
        #[template(path = $template)]
        struct $page {
            items: Vec<Stored<<$kind as Kind>::Body>>,
            draft: Draft,
            $($disabled: Vec<String>,)?
            next: Option<String>,
        }

        async fn $handler(call: Extension<Call>, Query(after): Query<After>) -> Result<Response> {
            let (items, next) = listed::<$kind>(&call, after).await?;
            $(let $disabled = disabled_accounts(&call).await?;)?
            page($title, SECTION, &$page { items, next, draft: call.draft.clone(), $($disabled)? })
        }
    };
}
list_page!(
    robots,
    RobotsPage,
    Robots,
    "Robots",
    "robots.html",
    disabled
);
list_page!(groups, GroupsPage, Memberships, "Groups", "groups.html");
list_page!(grants, GrantsPage, Grants, "Grants", "grants.html");

#[derive(Template)]
#[template(path = "users.html")]
struct UsersPage {
    items: Vec<ListedUser>,
    draft: Draft,
    disabled: Vec<String>,
    next: Option<String>,
}

async fn users(call: Extension<Call>, Query(after): Query<After>) -> Result<Response> {
    let items = call
        .services
        .admin
        .users(&call.who, after.after.as_deref())
        .await?;
    let content = UsersPage {
        next: items.get(admin::PAGE - 1).map(|last| last.name.clone()),
        items,
        draft: call.draft.clone(),
        disabled: disabled_accounts(&call).await?,
    };
    page("Users", SECTION, &content)
}

async fn change_user(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let (admin, who, name) = (&call.services.admin, &call.who, fields.name.trim());
    let outcome = match fields.action {
        Action::Add => described(
            admin.add_user(who, name, fields.password).await,
            format!("Added {name}, who needs a grant to pull or push."),
        ),
        Action::Password => described(
            admin.set_password(who, name, fields.password).await,
            format!("Changed the password of {name}."),
        ),
        Action::Disable | Action::Enable => {
            Box::pin(switch(&call, fields.action, format!("user:{name}"))).await
        }
        Action::Remove => described(
            admin.remove_account(who, &format!("user:{name}")).await,
            format!("Removed {name}."),
        ),
    };
    redirect(&call, "/ui/access/users", outcome)
}

async fn change_robot(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let (admin, who, name) = (&call.services.admin, &call.who, fields.name.trim());
    let outcome = if fields.action == Action::Remove {
        described(
            admin.remove_account(who, &format!("robot:{name}")).await,
            format!("Removed {name}."),
        )
    } else if matches!(fields.action, Action::Disable | Action::Enable) {
        Box::pin(switch(&call, fields.action, format!("robot:{name}"))).await
    } else {
        let robot = pb::Robot {
            description: fields.description,
            ..pb::Robot::default()
        };
        described(
            admin.add_robot(who, name, robot, false).await,
            format!("Added {name}. It needs a token and a grant."),
        )
    };
    redirect(&call, "/ui/access/robots", outcome)
}

async fn change_group(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let (admin, who, group, member) = (
        &call.services.admin,
        &call.who,
        fields.name.trim(),
        fields.subject.trim().to_owned(),
    );
    let outcome = if fields.action == Action::Remove {
        described(
            admin.remove_members(who, group, from_ref(&member)).await,
            format!("Removed {member} from {group}."),
        )
    } else {
        described(
            admin.add_members(who, group, from_ref(&member)).await,
            format!("Added {member} to {group}."),
        )
    };
    redirect(&call, "/ui/access/groups", outcome)
}

async fn change_grant(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let (admin, who, subject, role) = (
        &call.services.admin,
        &call.who,
        fields.subject.trim(),
        &fields.role,
    );
    let patterns = [fields.repositories.trim().to_owned()];
    let outcome = if fields.action == Action::Remove {
        described(
            admin.remove_grants(who, subject, role, &patterns).await,
            "Removed the grant.".to_owned(),
        )
    } else {
        described(
            admin.add_grants(who, subject, role, &patterns).await,
            format!("{subject} now has {role} on {}.", patterns[0]),
        )
    };
    redirect(&call, "/ui/access/grants", outcome)
}

#[derive(Template)]
#[template(path = "tokens.html")]
struct TokensPage<'a> {
    items: Vec<ListedToken>,
    next: Option<String>,
    /// The logged-in user's name on their own account page, or `None` on the administrators' list of all tokens.
    own: Option<&'a str>,
    has_tokens: bool,
    has_password: bool,
    /// The token lifetimes that the form offers, in days. 0 means that the token never expires.
    days: Vec<u64>,
    draft: &'a Draft,
}

const DAYS: [u64; 6] = [30, 1, 7, 90, 365, 0];

async fn tokens(call: Extension<Call>, Query(after): Query<After>) -> Result<Response> {
    call.who.authorize_reading()?;
    let items = call
        .services
        .admin
        .tokens(&call.who, after.after.as_deref())
        .await?;
    let next = items.get(admin::PAGE - 1).map(|last| last.id.clone());
    page(
        "Tokens",
        SECTION,
        &TokensPage {
            items,
            next,
            own: None,
            has_tokens: true,
            has_password: false,
            days: DAYS.into(),
            draft: &call.draft,
        },
    )
}

async fn account(call: Extension<Call>) -> Result<Response> {
    if !call.who.is_known() {
        call.who.authorize()?;
    }
    let (person, name) = (call.who.person(), call.who.name());
    let items = if person.is_some() {
        call.services.admin.own_tokens(&call.who).await?
    } else {
        Vec::new()
    };
    let signed_on = person.filter(|person| person.oidc_groups.is_some());
    let longest = signed_on.map(|person| call.web.access.sso_token_lifetime(person.name));
    let longest = longest.transpose()?;
    let is_allowed =
        |days: &u64| longest.is_none_or(|longest| (1..=longest.as_secs() / 86_400).contains(days));
    let content = TokensPage {
        items,
        next: None,
        own: Some(name),
        draft: &call.draft,
        has_tokens: person.is_some(),
        has_password: person.is_some_and(|person| person.oidc_groups.is_none()),
        days: DAYS.into_iter().filter(is_allowed).collect(),
    };
    page("Your account", "account", &content)
}

#[derive(Template)]
#[template(path = "secret.html")]
pub(super) struct SecretPage<'a> {
    pub(super) title: &'a str,
    pub(super) secret: &'a str,
    pub(super) usage: &'a str,
    /// An example command that uses the secret, or an empty string to show none.
    pub(super) command: &'a str,
    pub(super) back: &'a str,
}

async fn change_token(
    call: Extension<Call>,
    uri: http::Uri,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let (admin, back) = (&call.services.admin, uri.path());
    if fields.action == Action::Remove {
        return redirect(
            &call,
            back,
            described(
                admin.revoke_token(&call.who, &fields.name).await,
                "Revoked the token.".to_owned(),
            ),
        );
    }
    let owner = fields.subject.trim();
    let request = CreateTokenRequest {
        owner: owner.to_owned(),
        lifetime_ms: u64::from(fields.days) * 86_400_000,
        description: fields.description,
        role: fields.role,
        repositories: items(&fields.repositories),
    };
    show_token(
        &call,
        owner,
        admin.issue_token(&call.who, request).await,
        back,
    )
}

/// Shows a newly created token. The page is rendered without a redirect, so that the token never appears in a cookie or
/// a URL.
pub(super) fn show_token(
    call: &Call,
    owner: &str,
    created: admin::Result<CreateTokenReply>,
    back: &str,
) -> Result<Response> {
    let created = match created {
        Ok(created) => created,
        Err(error) => return redirect(call, back, Err(error)),
    };
    let name = input::shell_word(owner.rsplit(':').next().unwrap_or(owner));
    let warnings = String::from_iter(
        created
            .warnings
            .iter()
            .map(|text| format!("Warning: {text}. ")),
    );
    let command = format!("docker login {} --username {name}", call.host());
    page(
        "New token",
        "",
        &SecretPage {
            title: "New token",
            secret: &created.token,
            usage: &format!("{warnings}Use this token as the password:"),
            command: &command,
            back,
        },
    )
}

async fn change_own_password(
    call: Extension<Call>,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let name = call
        .who
        .person()
        .ok_or(AdminError::LoginRequired)?
        .name
        .to_string();
    let outcome = match call
        .authenticate(&Credentials::Basic {
            user: name.clone(),
            password: fields.current,
        })
        .await
    {
        Ok(session) => {
            call.services
                .admin
                .set_password(&Principal::Client(session), &name, fields.password)
                .await
        }
        Err(AccessError::BadCredentials(_)) => {
            Err(Invalid("the current password is wrong".to_owned()).into())
        }
        Err(error) => return Err(error.into()),
    };
    let path = if outcome.is_ok() {
        "/ui/login"
    } else {
        "/ui/account"
    };
    redirect(
        &call,
        path,
        described(
            outcome,
            "Your password is changed. Log in with the new one.".to_owned(),
        ),
    )
}
