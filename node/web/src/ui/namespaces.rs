//! UI pages on which the owners of a team manage its members, robots and tokens.

use std::collections::BTreeMap;

use admin::{AdminError, Namespace, TeamEntry, catalog, name_prefix};
use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Form, Router};
use proto::admin::{CreateTokenRequest, RepositoryPage, TeamUsage};
use serde::Deserialize;

use super::accounts::show_token;
use super::page::{described, page, redirect};
use super::plot::Plot;
use super::policies::{Tab, draft_of};
use super::show::ShowNumber as _;
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const SECTION: &str = "teams";
const REPOSITORIES_SHOWN: usize = 15;
const TOKEN_LIFETIME_MS: u64 = 90 * 86_400_000;

pub(super) fn routes() -> Router {
    Router::new().route("/ui/teams", get(show).post(change))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    pattern: String,
    after: Option<String>,
    days: u32,
}

#[derive(Template)]
#[template(path = "teams.html")]
struct ListPage {
    items: BTreeMap<String, TeamEntry>,
    is_admin: bool,
}

#[derive(Template)]
#[template(path = "team.html")]
struct NamespacePage<'a> {
    pattern: &'a str,
    prefix: String,
    team: Namespace,
    usage: TeamUsage,
    days: u32,
    list: RepositoryPage,
    draft: &'a Draft,
    is_admin: bool,
}

impl NamespacePage<'_> {
    fn plot(&self) -> Plot {
        let series = vec![("Size".to_owned(), self.usage.history.clone())];
        Plot::of_sizes("Stored size", series, self.usage.limit_bytes)
    }

    fn grants_by_member(&self) -> impl Iterator<Item = &[proto::resource::Grant]> {
        self.team.grants.chunk_by(|a, b| a.subject == b.subject)
    }
}

async fn show(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let (admin, pattern, is_admin) = (
        &call.services.admin,
        wanted.pattern.trim(),
        call.who.authorize().is_ok(),
    );
    if pattern.is_empty() {
        return page(
            "Teams",
            SECTION,
            &ListPage {
                items: admin.namespaces(&call.who).await?,
                is_admin,
            },
        );
    }
    let query = catalog::Query {
        search: String::new(),
        after: wanted.after,
        limit: REPOSITORIES_SHOWN,
    };
    let content = NamespacePage {
        team: admin.namespace(&call.who, pattern).await?,
        list: call
            .services
            .catalog
            .repositories_of(&call.who, pattern, query)
            .await?,
        usage: call
            .services
            .catalog
            .team_usage(&call.who, pattern, wanted.days)
            .await?,
        days: wanted.days,
        prefix: name_prefix(pattern),
        pattern,
        draft: &call.draft,
        is_admin,
    };
    page(pattern, SECTION, &content)
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Object {
    #[default]
    Grant,
    Robot,
    Token,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    object: Object,
    action: String,
    subject: String,
    role: String,
    repositories: String,
    name: String,
    robot_role: String,
    new_role: String,
    description: String,
}

/// Normalizes a subject that was typed into a form. A name without a prefix is treated as `user:NAME`.
fn subject_of(typed: &str) -> String {
    access::Subject::parse(typed)
        .or_else(|_| access::Subject::account(typed))
        .map_or(typed.to_owned(), |subject| subject.to_string())
}

fn robot_of(team: &str, typed: &str) -> String {
    let prefix = name_prefix(team);
    format!(
        "robot:{prefix}{}",
        typed.strip_prefix(&prefix).unwrap_or(typed)
    )
}

async fn change(
    call: Extension<Call>,
    Query(wanted): Query<Wanted>,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let (admin, who, pattern) = (&call.services.admin, &call.who, wanted.pattern.trim());
    pattern
        .parse::<metadata::pattern::RepositoryPattern>()
        .map_err(AdminError::from)?;
    let (back, role, name) = (
        format!("/ui/teams?pattern={pattern}"),
        &fields.role,
        fields.name.trim().to_lowercase(),
    );
    let patterns = [Some(fields.repositories.trim())
        .filter(|text| !text.is_empty())
        .unwrap_or(pattern)
        .to_owned()];
    let subject = subject_of(fields.subject.trim());
    let token = |owner: &str| CreateTokenRequest {
        owner: owner.to_owned(),
        lifetime_ms: TOKEN_LIFETIME_MS,
        description: fields.description.clone(),
        ..CreateTokenRequest::default()
    };
    let (change, done) = match (fields.object, fields.action.as_str()) {
        (Object::Grant, "remove") => (
            admin.remove_grants(who, &subject, role, &patterns).await,
            "Removed the grant.".to_owned(),
        ),
        (Object::Grant, "change") => (
            admin
                .change_role(who, &subject, &patterns[0], [role, &fields.new_role])
                .await,
            format!("{subject} now has {} on {}.", fields.new_role, patterns[0]),
        ),
        (Object::Grant, _) => (
            admin.add_grants(who, &subject, role, &patterns).await,
            format!("Added {subject} with {role} on {}.", patterns[0]),
        ),
        (Object::Robot, "remove") => (
            admin.remove_account(who, &format!("robot:{name}")).await,
            format!("Removed {name}."),
        ),
        (Object::Token, "remove") => (
            admin.revoke_token(who, &name).await,
            "Revoked the token.".to_owned(),
        ),
        (Object::Token, _) => {
            let issued = admin.issue_token(who, token(&subject)).await;
            return show_token(&call, &subject, issued, &back);
        }
        (Object::Robot, _) => {
            let role = fields.robot_role.parse().map_err(AdminError::Invalid)?;
            let robot = robot_of(pattern, &name);
            call.review.proceed_without_plan()?;
            let issued = admin.add_team_robot(who, pattern, role, token(&robot));
            return show_token(&call, &robot, issued.await, &back);
        }
    };
    redirect(&call, &back, described(change, done))
}
