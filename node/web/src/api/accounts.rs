//! REST handlers for users, robots, groups, grants and tokens.

use std::slice::from_ref;

use access::kinds::Memberships;
use admin::{Change, ListedToken};
use axum::extract::{Path, Query};
use axum::{Extension, Json};
use metadata::resource::Stored;
use proto::admin::{
    AccessChange, CreateTokenReply, CreateTokenRequest, ListedUser, QuotaUse, RepositoryAccess,
};
use proto::resource::{self as pb, Grant, Membership};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::content::After;
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_caller))
        .routes(routes!(list_users, add_user))
        .routes(routes!(remove_user))
        .routes(routes!(set_password))
        .routes(routes!(list_robots, add_robot))
        .routes(routes!(remove_robot))
        .routes(routes!(list_memberships, add_membership, remove_membership))
        .routes(routes!(list_grants, add_grant, remove_grant))
        .routes(routes!(list_repository_access))
        .routes(routes!(list_tokens, create_token))
        .routes(routes!(revoke_token))
}

/// One page of a list, with up to 500 items.
#[derive(Serialize, ToSchema)]
pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    /// The value to pass as `after` to get the next page. Absent on the last page.
    pub(super) next: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Caller {
    /// The caller's identity, such as `user:ann` or `anonymous`. Absent while authentication is off.
    principal: Option<String>,
    is_admin: bool,
    /// The repository patterns on which the caller has the `owner` role. Omitted for administrators.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    owns: Vec<String>,
    /// True if the caller has the role `auditor`.
    is_auditor: bool,
    /// The quotas that apply to the repositories to which the caller may push. Omitted for administrators.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    quotas: Vec<QuotaUse>,
}

#[derive(Deserialize, ToSchema)]
struct NewUser {
    name: String,
    password: String,
}

#[derive(Deserialize, ToSchema)]
struct NewPassword {
    password: String,
}

#[derive(Serialize, Deserialize, ToSchema)]
struct Robot {
    name: String,
    /// The repository pattern whose owners manage this robot. If a team owner creates the robot, the default is the
    /// team that the robot's name starts with.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    team: String,
    #[serde(default)]
    description: String,
    /// True if an administrator has disabled the robot, and omitted otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(read_only)]
    is_disabled: bool,
}

#[derive(Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
struct GrantFields {
    /// The holder of the grant: `user:NAME`, `robot:NAME`, `group:NAME`, `authenticated` or `anonymous`.
    subject: String,
    /// `pull`, `create`, `push`, `maintain`, `owner` or `admin`.
    role: String,
    /// The repositories that the grant covers, as a pattern such as `team/*`.
    repositories: String,
}

#[derive(Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
struct MembershipFields {
    group: String,
    /// `user:NAME` or `robot:NAME`.
    member: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewToken {
    /// The account that the token belongs to: `user:NAME` or `robot:NAME`. Defaults to the caller.
    owner: Option<String>,
    /// The token's lifetime in milliseconds, or 0 for a token that never expires.
    lifetime_ms: u64,
    /// The highest role that the token may use. Defaults to `maintain` if `repositories` is given, and otherwise to the
    /// role of the token's owner.
    #[serde(default)]
    role: String,
    /// The repository patterns that the token is limited to. By default, the token can access the same repositories as
    /// its owner.
    #[schema(min_items = 1)]
    repositories: Option<Vec<String>>,
    #[serde(default)]
    description: String,
}

fn page<B, T>(listed: Vec<Stored<B>>, item: impl Fn(Stored<B>) -> T) -> Result<Json<Page<T>>> {
    let next = listed.get(admin::PAGE - 1).map(|last| last.name.clone());
    Ok(Json(Page {
        items: listed.into_iter().map(item).collect(),
        next,
    }))
}

pub(super) fn changed(outcome: admin::Result<Change>) -> Result<Json<AccessChange>> {
    Ok(Json(outcome?.into()))
}

/// Get the caller's identity.
#[utoipa::path(get, path = "/whoami", tag = "accounts", responses((status = OK, body = Caller)))]
async fn get_caller(call: Extension<Call>) -> Result<Json<Caller>> {
    let principal = call
        .who
        .session()
        .map(|session| session.principal().to_owned());
    Ok(Json(Caller {
        principal,
        is_admin: call.who.authorize().is_ok(),
        owns: call.who.teams(),
        is_auditor: call.who.is_auditor(),
        quotas: call.services.admin.own_quotas(&call.who)?,
    }))
}

/// List who has a role on a repository, including through groups and patterns.
#[utoipa::path(get, path = "/repositories/{name}/-/access", tag = "accounts", responses((status = OK, body = RepositoryAccess)))]
async fn list_repository_access(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<RepositoryAccess>> {
    Ok(Json(
        call.services
            .admin
            .repository_access(&call.who, &name)
            .await?,
    ))
}

/// List local users, and the users who have logged in through another login source.
#[utoipa::path(get, path = "/users", tag = "accounts", params(After), responses((status = OK, body = inline(Page<ListedUser>))))]
async fn list_users(
    call: Extension<Call>,
    Query(after): Query<After>,
) -> Result<Json<Page<ListedUser>>> {
    let items = call
        .services
        .admin
        .users(&call.who, after.after.as_deref())
        .await?;
    let next = items.get(admin::PAGE - 1).map(|last| last.name.clone());
    Ok(Json(Page { items, next }))
}

/// Add a local user.
#[utoipa::path(post, path = "/users", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn add_user(call: Extension<Call>, Json(user): Json<NewUser>) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .add_user(&call.who, &user.name, user.password)
            .await,
    )
}

/// Remove a user with their grants, memberships and tokens.
#[utoipa::path(delete, path = "/users/{name}", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn remove_user(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .remove_account(&call.who, &format!("user:{name}"))
            .await,
    )
}

/// Set a user's password. Administrators can set any password. Other users can set their own, by authenticating with
/// the current password.
#[utoipa::path(put, path = "/users/{name}/password", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn set_password(
    call: Extension<Call>,
    Path(name): Path<String>,
    Json(new): Json<NewPassword>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .set_password(&call.who, &name, new.password)
            .await,
    )
}

/// List robots.
#[utoipa::path(get, path = "/robots", tag = "accounts", params(After), responses((status = OK, body = inline(Page<Robot>))))]
async fn list_robots(
    call: Extension<Call>,
    Query(after): Query<After>,
) -> Result<Json<Page<Robot>>> {
    let listed = call
        .services
        .admin
        .robots(&call.who, after.after.as_deref())
        .await?;
    let items = Vec::from_iter(listed.into_iter().map(|(stored, is_disabled)| Robot {
        name: stored.name,
        description: stored.body.description,
        team: stored.body.team,
        is_disabled,
    }));
    Ok(Json(Page {
        next: items.get(admin::PAGE - 1).map(|last| last.name.clone()),
        items,
    }))
}

/// Add a robot account. Create a token for the robot afterwards, so that it can log in.
#[utoipa::path(post, path = "/robots", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn add_robot(call: Extension<Call>, Json(robot): Json<Robot>) -> Result<Json<AccessChange>> {
    let body = pb::Robot {
        description: robot.description,
        oidc: None,
        team: robot.team,
    };
    changed(
        call.services
            .admin
            .add_robot(&call.who, &robot.name, body, false)
            .await,
    )
}

/// Remove a robot with its grants, memberships and tokens.
#[utoipa::path(delete, path = "/robots/{name}", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn remove_robot(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .remove_account(&call.who, &format!("robot:{name}"))
            .await,
    )
}

/// List the members of local groups.
#[utoipa::path(get, path = "/memberships", tag = "accounts", params(After), responses((status = OK, body = inline(Page<Membership>))))]
async fn list_memberships(
    call: Extension<Call>,
    Query(after): Query<After>,
) -> Result<Json<Page<Membership>>> {
    page(
        call.services
            .admin
            .list::<Memberships>(&call.who, after.after.as_deref())
            .await?,
        |stored| stored.body,
    )
}

/// Add a member to a local group.
#[utoipa::path(post, path = "/memberships", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn add_membership(
    call: Extension<Call>,
    Json(one): Json<MembershipFields>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .add_members(&call.who, &one.group, &[one.member])
            .await,
    )
}

/// Remove a member from a local group.
#[utoipa::path(delete, path = "/memberships", tag = "accounts", params(MembershipFields), responses((status = OK, body = AccessChange)))]
async fn remove_membership(
    call: Extension<Call>,
    Query(one): Query<MembershipFields>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .remove_members(&call.who, &one.group, &[one.member])
            .await,
    )
}

/// List grants.
#[utoipa::path(get, path = "/grants", tag = "accounts", params(After), responses((status = OK, body = inline(Page<Grant>))))]
async fn list_grants(
    call: Extension<Call>,
    Query(after): Query<After>,
) -> Result<Json<Page<Grant>>> {
    page(
        call.services
            .admin
            .grants(&call.who, after.after.as_deref())
            .await?,
        |stored| stored.body,
    )
}

/// Give a subject a role.
#[utoipa::path(post, path = "/grants", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn add_grant(
    call: Extension<Call>,
    Json(one): Json<GrantFields>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .add_grants(
                &call.who,
                &one.subject,
                &one.role,
                from_ref(&one.repositories),
            )
            .await,
    )
}

/// Remove a grant. The subject, role and pattern must be those with which it was added.
#[utoipa::path(delete, path = "/grants", tag = "accounts", params(GrantFields), responses((status = OK, body = AccessChange)))]
async fn remove_grant(
    call: Extension<Call>,
    Query(one): Query<GrantFields>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .admin
            .remove_grants(
                &call.who,
                &one.subject,
                &one.role,
                from_ref(&one.repositories),
            )
            .await,
    )
}

/// List tokens. Administrators see all tokens. Other users see their own, and those of their teams' robots.
#[utoipa::path(get, path = "/tokens", tag = "accounts", params(After), responses((status = OK, body = inline(Page<ListedToken>))))]
async fn list_tokens(
    call: Extension<Call>,
    Query(page): Query<After>,
) -> Result<Json<Page<ListedToken>>> {
    let items = call
        .services
        .admin
        .tokens(&call.who, page.after.as_deref())
        .await?;
    Ok(Json(Page {
        next: items.get(admin::PAGE - 1).map(|last| last.id.clone()),
        items,
    }))
}

/// Create a personal or robot token. It is shown only in this response.
#[utoipa::path(post, path = "/tokens", tag = "accounts", responses((status = OK, body = CreateTokenReply)))]
async fn create_token(
    call: Extension<Call>,
    Json(new): Json<NewToken>,
) -> Result<Json<CreateTokenReply>> {
    if new.repositories.as_ref().is_some_and(Vec::is_empty) {
        let reason = "repositories is empty; list at least one pattern, or omit the key to give the token \
             all of its owner's repositories";
        return Err(
            admin::AdminError::Invalid(metadata::resource::Invalid(reason.to_owned())).into(),
        );
    }
    let request = CreateTokenRequest {
        owner: new.owner.unwrap_or_else(|| call.who.name().to_owned()),
        lifetime_ms: new.lifetime_ms,
        description: new.description,
        role: new.role,
        repositories: new.repositories.unwrap_or_default(),
    };
    Ok(Json(
        call.services.admin.issue_token(&call.who, request).await?,
    ))
}

/// Revoke a token.
#[utoipa::path(delete, path = "/tokens/{id}", tag = "accounts", responses((status = OK, body = AccessChange)))]
async fn revoke_token(call: Extension<Call>, Path(id): Path<String>) -> Result<Json<AccessChange>> {
    changed(call.services.admin.revoke_token(&call.who, &id).await)
}
