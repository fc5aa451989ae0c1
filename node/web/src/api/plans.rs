//! Handles the `dry_run`, `strict`, `plan` and `yes` parameters for all REST operations.
//!
//! [`proto::operations`] lists the operations that support plans. The other inputs of an operation are read from its
//! OpenAPI declaration.

use admin::{AdminError, Held, Review, ReviewOptions};
use axum::Json;
use axum::body::Bytes;
use axum::response::{IntoResponse as _, Response};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderName, StatusCode, Uri};
use input::Limits;
use metadata::resource::Invalid;
use proto::admin::Plan;
use proto::operations::{self, Planning};
use responses::{HttpError, headers};
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema as _, ToSchema as _};

use super::stray;
use crate::error::Result;

/// The parameters that control dry runs and plans, each with its OpenAPI type and description.
const CONTROLS: [(&str, &str, &str); 4] = [
    (
        "dry_run",
        "boolean",
        "Respond with the plan (what would change), and change nothing. Can also be given as a \
         key in a JSON body.",
    ),
    (
        "strict",
        "boolean",
        "Respond with 409, and change nothing, if the plan has a warning.",
    ),
    (
        "plan",
        "string",
        "Respond with 409, and change nothing, unless the plan has this ID.",
    ),
    (
        "yes",
        "boolean",
        "Make the change even if its plan has harms. Without this parameter or `plan`, such a call gets 409.",
    ),
];
const WARNING: HeaderName = HeaderName::from_static("argosy-warning");
/// The maximum number of warning headers in a response. Some proxies accept only 4 KiB of headers.
const WARNING_HEADERS_MAX: usize = 5;

/// A write operation of the REST API, with the inputs that it accepts.
pub(crate) struct Operation {
    planning: Planning,
    method: String,
    path: String,
    query: Vec<String>,
    body: Body,
}

enum Body {
    None,
    /// The body is a TOML or JSON document. Its keys are not checked here, because the document's parser rejects
    /// unknown keys.
    Document,
    Fields(Vec<String>),
}

/// Adds the plan parameters and response to each operation in the OpenAPI document that supports plans. Returns all
/// write operations.
pub(super) fn describe(document: &mut Value) -> Vec<Operation> {
    let mut schemas = vec![(Plan::name().into_owned(), Plan::schema())];
    Plan::schemas(&mut schemas);
    schemas
        .into_iter()
        .for_each(|(name, schema)| document["components"]["schemas"][name] = json!(schema));
    let (schemas, mut operations) = (document["components"]["schemas"].clone(), Vec::new());
    for (path, methods) in document["paths"].as_object_mut().into_iter().flatten() {
        for (method, declared) in methods
            .as_object_mut()
            .into_iter()
            .flatten()
            .filter(|(method, _)| *method != "get")
        {
            let operation = Operation::of(path, method, declared, &schemas);
            if operation.is_planned() {
                declare_plan(declared);
            }
            operations.push(operation);
        }
    }
    operations
}

fn declare_plan(declared: &mut Value) {
    let mut parameters = declared["parameters"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    parameters.extend(CONTROLS.map(|(name, kind, description)| {
        json!({ "name": name, "in": "query", "required": false, "description": description, "schema": { "type": kind } })
    }));
    declared["parameters"] = parameters.into();
    let properties = json!({ "plan": { "$ref": "#/components/schemas/Plan" }, "warnings": { "type": "array", "items": { "type": "string" } } });
    let plan = json!({ "type": "object", "required": ["plan"], "properties": properties });
    let schema = &mut declared["responses"]["200"]["content"]["application/json"]["schema"];
    *schema = if schema.is_null() {
        plan
    } else {
        json!({ "anyOf": [schema, plan] })
    };
}

/// The parsed parameters of a request, split into plan options, known query parameters and unknown names.
#[derive(Default)]
struct Reading {
    options: ReviewOptions,
    query: Vec<(String, String)>,
    stray: Vec<String>,
    has_pattern: bool,
}

impl Reading {
    /// Records the parameter if it is `dry_run`, `strict`, `plan` or `yes`, and returns false for any other name. A repeated
    /// flag is set if any of its values is true.
    fn control(&mut self, name: &str, value: &str) -> bool {
        let flag = match name {
            "dry_run" => &mut self.options.dry_run,
            "strict" => &mut self.options.strict,
            // An empty value probably comes from an unset variable. Treating it as true is safe for `dry_run` and
            // `strict`, but for `yes` it would approve a harmful change.
            "yes" if value.is_empty() => {
                return self.object("yes is empty; pass true or false".to_owned());
            }
            "yes" => &mut self.options.yes,
            "plan" if value.is_empty() => {
                return self
                    .object("plan is empty; pass the plan ID that a dry run returned".to_owned());
            }
            "plan" => {
                value.clone_into(&mut self.options.plan_id);
                return true;
            }
            _ => return false,
        };
        match value.to_ascii_lowercase().as_str() {
            "true" | "1" | "" => *flag = true,
            "false" | "0" => {}
            _ => return self.object(format!("{name}: expected true or false")),
        }
        true
    }

    fn object(&mut self, objection: String) -> bool {
        self.options.objection.get_or_insert(objection);
        true
    }

    fn parameter(&mut self, known: &[String], name: String, value: String) {
        if self.control(&name, &value) || self.query.contains(&(name.clone(), value.clone())) {
            return;
        }
        if name == "repositories" && value.trim().is_empty() {
            // An empty value probably comes from an unset variable. Ignoring it would make a retention run cover all
            // repositories.
            self.object("repositories is empty; pass a pattern such as team/*".to_owned());
        } else if known.contains(&name) {
            self.query.push((name, value));
        } else {
            self.unknown(&name, &value);
        }
    }

    /// Records an unknown parameter. Also checks whether its value asks for a dry run, as in `mode=dry-run` or in a
    /// multipart body.
    fn unknown(&mut self, name: &str, value: &str) {
        self.has_pattern |= [name, value].iter().any(|text| text.contains(['/', '*']));
        let suffix = if stray::asks_for_dry_run(name, value) {
            " (dry run)"
        } else {
            ""
        };
        self.stray.push(format!("{name:.40}{suffix}"));
    }
}

impl Operation {
    fn of(path: &str, method: &str, declared: &Value, schemas: &Value) -> Operation {
        let parameters = declared["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|one| one["in"] == "query");
        let content = &declared["requestBody"]["content"];
        let body = match content["application/json"]["schema"]["$ref"]
            .as_str()
            .and_then(|path| path.rsplit('/').next())
        {
            Some(name) => Body::Fields(
                schemas[name]["properties"]
                    .as_object()
                    .into_iter()
                    .flat_map(Map::keys)
                    .cloned()
                    .collect(),
            ),
            None if content.is_null() => Body::None,
            None => Body::Document,
        };
        let id = declared["operationId"].as_str().unwrap_or_default();
        Operation {
            planning: operations::Operation::of_route(id)
                .map_or(Planning::NoPlan, |one| one.planning),
            method: method.to_ascii_uppercase(),
            path: path.to_owned(),
            query: parameters
                .filter_map(|one| Some(one["name"].as_str()?.to_owned()))
                .collect(),
            body,
        }
    }

    fn is_planned(&self) -> bool {
        self.planning != Planning::NoPlan
    }

    /// Returns true if the request's method and path match this operation. The slashes in a repository name must
    /// already be percent-encoded.
    pub(crate) fn matches(&self, request: &Parts) -> bool {
        let (own, given) = (self.path.split('/'), request.uri.path().split('/'));
        self.method == request.method.as_str()
            && own.clone().count() == given.clone().count()
            && own
                .zip(given)
                .all(|(own, given)| own == given || own.starts_with('{'))
    }

    /// Removes `dry_run`, `strict`, `plan` and `yes` from the query and the body. Returns those options and the remaining
    /// body.
    pub(crate) fn read(&self, request: &mut Parts, body: Bytes) -> Result<(Review, Bytes)> {
        let mut reading = Reading::default();
        for (name, value) in
            form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes()).into_owned()
        {
            reading.parameter(&self.query, name, value);
        }
        let body = self.read_body(&mut reading, body);
        reading.stray.extend(
            request
                .headers
                .keys()
                .map(HeaderName::to_string)
                .filter(|name| stray::names_dry_run(name)),
        );
        self.refuse_unread_selection(request, &mut reading);
        let is_destructive = self.planning == Planning::Deletes;
        for name in std::mem::take(&mut reading.stray) {
            let shown = format!("{:?}", format!("{name:.64}"));
            if stray::resembles_dry_run(&name) {
                reading.object(format!(
                    "unknown input {shown} looks like a request for a dry run; the supported \
                     parameters are dry_run, strict, plan and yes"
                ));
            } else if is_destructive && stray::resembles_selection(&name, self.query.iter()) {
                reading.object(format!(
                    "unknown input {shown} looks like a filter, but would not limit what this \
                     call deletes; see /api/v1/openapi.json for the supported parameters"
                ));
            } else if reading.options.warnings.len() < WARNING_HEADERS_MAX {
                reading
                    .options
                    .warnings
                    .push(format!("the input {shown} is unknown, and was ignored"));
            }
        }
        let options = reading.options;
        let wants_plan = options.dry_run || !options.plan_id.is_empty();
        let refusal = wants_plan
            .then(|| "this call has no dry run, so it accepts neither dry_run nor plan".to_owned())
            .or(options.objection.clone());
        if let Some(refusal) = refusal.filter(|_| !self.is_planned()) {
            return Err(AdminError::from(Invalid(refusal)).into());
        }
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&reading.query)
            .finish();
        request.uri = format!("{}?{query}", request.uri.path())
            .parse()
            .map_err(HttpError::unexpected)?;
        let options = ReviewOptions {
            strict: options.strict && self.is_planned(),
            ..options
        };
        Ok((Review::new(options), body))
    }

    fn refuse_unread_selection(&self, request: &Parts, reading: &mut Reading) {
        if headers::text(&request.headers, CONTENT_TYPE)
            .is_some_and(|kind| kind.starts_with("multipart/"))
            && matches!(self.body, Body::None)
        {
            reading.object(
                "a multipart body is not supported; pass the parameters in the query string or as \
                 JSON"
                    .to_owned(),
            );
        } else if reading.has_pattern
            && self.query.iter().any(|name| name == "repositories")
            && self.method == "POST"
        {
            reading.object(
                "an unknown input looks like a repository pattern; to select repositories, use \
                 repositories=PATTERN"
                    .to_owned(),
            );
        }
    }

    fn read_body(&self, reading: &mut Reading, body: Bytes) -> Bytes {
        let text = input::lossy_text(&body);
        let text = text.trim();
        let Some(members) = Limits::SMALL
            .check_json(text.as_bytes())
            .ok()
            .and_then(|()| input::members(text).ok())
        else {
            // If the operation takes a body, its handler rejects a malformed body. If the operation takes no body, the
            // handler never reads it, so the body must be checked here.
            if matches!(self.body, Body::None) && text.starts_with(['{', '[']) && text != "[]" {
                reading.object("the body is not a valid JSON object".to_owned());
            } else if matches!(self.body, Body::None) && text != "null" {
                for (name, value) in form_urlencoded::parse(text.as_bytes()) {
                    reading.parameter(&self.query, name.trim().to_owned(), value.trim().to_owned());
                }
            }
            return body;
        };
        let mut kept = Vec::new();
        for (name, raw) in &members {
            let value = serde_json::from_str(raw.get()).unwrap_or_else(|_| raw.get().to_owned());
            if reading.control(name, &value) {
                continue;
            } else if self.query.contains(name)
                && (raw.get().starts_with(['[', '{']) || raw.get() == "null")
            {
                reading.object(format!("{name}: expected a single value"));
                continue;
            } else if self.query.contains(name) {
                reading.parameter(&self.query, name.clone(), value);
                continue;
            }
            match &self.body {
                Body::Document => {}
                Body::Fields(fields) if fields.contains(name) => {}
                _ => reading.unknown(name, &value),
            }
            kept.push(format!("{}:{raw}", json!(name)));
        }
        if kept.len() == members.len() {
            body
        } else {
            format!("{{{}}}", kept.join(",")).into()
        }
    }
}

fn ascii(c: char) -> char {
    if c.is_ascii_graphic() || c == ' ' {
        c
    } else {
        '?'
    }
}

/// Adds the plan and its warnings to a handler's response. If the change was stopped, by a dry run for example,
/// replaces the response with the plan or an error.
pub(crate) async fn with_plan(
    (operation, uri): (&Operation, &Uri),
    review: &Review,
    outcome: Result<Response>,
) -> Result<Response> {
    if outcome.is_ok() && operation.is_planned() {
        review.require_plan()?;
    }
    let plan = review.plan();
    let warnings = plan
        .as_ref()
        .map_or(&review.options().warnings, |plan| &plan.warnings);
    let mut response = match review.held() {
        Some(Held::DryRun) => Json(json!({})).into_response(),
        Some(Held::Harm) => {
            let id = plan.as_ref().map_or("", |plan| &plan.id);
            let separator = if uri.query().is_some() { '&' } else { '?' };
            let target = uri.path_and_query().map_or("", |target| target.as_str());
            let line = format!("{} {target}{separator}plan={id}", operation.method);
            let detail = json!({ "plan": plan, "proceed_with": line });
            return Err(HttpError::from(AdminError::Held(Held::Harm)).detail(detail));
        }
        Some(held) => {
            return Err(HttpError::from(AdminError::Held(held)).detail(json!({ "plan": plan })));
        }
        None => outcome?,
    };
    if response.status() == StatusCode::NO_CONTENT {
        for warning in warnings.iter().take(WARNING_HEADERS_MAX) {
            response.headers_mut().append(
                WARNING,
                headers::value(&format!(
                    "{:.400}",
                    String::from_iter(warning.chars().map(ascii))
                )),
            );
        }
        return Ok(response);
    } else if plan.is_none() && warnings.is_empty() {
        return Ok(response);
    }
    let body = axum::body::to_bytes(response.into_body(), usize::MAX)
        .await
        .map_err(HttpError::unexpected)?;
    let mut reply: Map<String, Value> =
        serde_json::from_slice(&body).map_err(HttpError::unexpected)?;
    let mut all = reply
        .get("warnings")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    all.extend(Vec::from_iter(
        warnings
            .iter()
            .map(|text| json!(text))
            .filter(|text| !all.contains(text)),
    ));
    reply.insert("warnings".to_owned(), all.into());
    reply.extend(plan.as_ref().map(|plan| ("plan".to_owned(), json!(plan))));
    Ok(Json(reply).into_response())
}
