//! The REST API. Its OpenAPI document is generated from the same declarations as its routes.

mod accounts;
mod content;
pub(super) mod empty;
mod images;
mod maintenance;
mod operations;
mod plans;
mod policies;
mod settings;
mod stray;

use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Value, json};
use utoipa_axum::router::OpenApiRouter;

pub(super) use self::plans::{Operation, with_plan};

const DESCRIPTION: &str = "Repositories, accounts, events and operations of an Argosy registry. Every node serves every call. \
    Percent-encoding the slashes in a repository name is optional.";

/// Returns the REST API's router, and a description of each of its write operations.
pub(super) fn router() -> (Router, Vec<Operation>) {
    let routes = content::routes()
        .merge(images::routes())
        .merge(accounts::routes())
        .merge(maintenance::routes())
        .merge(settings::routes())
        .merge(operations::routes())
        .merge(policies::routes());
    let (router, generated) = OpenApiRouter::new()
        .nest("/api/v1", routes)
        .split_for_parts();
    let mut document = json!(generated);
    let operations = plans::describe(&mut document);
    let document = Json(complete(document));
    (
        router.route("/api/v1/openapi.json", get(async move || document)),
        operations,
    )
}

/// Adds the common parts to the OpenAPI document: general information, authentication schemes and the error response.
fn complete(mut document: Value) -> Value {
    document["info"] = json!({ "title": "Argosy", "version": env!("CARGO_PKG_VERSION"), "description": DESCRIPTION });
    document["security"] = json!([{}, { "password": [] }, { "token": [] }]);
    document["components"]["securitySchemes"] = json!({
        "password": { "type": "http", "scheme": "basic" },
        "token": { "type": "http", "scheme": "bearer", "description": "A personal or robot token." },
    });
    let error = json!({
        "type": "object",
        "required": ["code", "message"],
        "properties": { "code": { "type": "string" }, "message": { "type": "string" }, "detail": {} },
    });
    document["components"]["schemas"]["Errors"] = json!({ "type": "object", "required": ["errors"], "properties": { "errors": { "type": "array", "items": error } } });
    let paths = document["paths"]
        .as_object_mut()
        .into_iter()
        .flat_map(|paths| paths.values_mut());
    for operation in paths
        .flat_map(Value::as_object_mut)
        .flat_map(|methods| methods.values_mut())
    {
        for response in operation["responses"]
            .as_object_mut()
            .into_iter()
            .flat_map(|all| all.values_mut())
        {
            response["description"] = "Success.".into();
        }
        operation["responses"]["default"] = json!({
            "description": "An error, in the same format as errors of the registry API under /v2/.",
            "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Errors" } } },
        });
    }
    document
}
