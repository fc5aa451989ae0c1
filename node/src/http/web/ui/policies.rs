//! Pages of the policies, of releases, and of the search for a vulnerability.

use askama::Template;
use axum::extract::{Path, Query};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use proto::admin::{AffectedImages, ApplyRequest, DescribedResource, NamedRelease, RetainReply};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::page::{described, page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::http::web::call::Call;
use crate::http::web::error::Result;

const SECTION: &str = "policies";
const DECISIONS_SHOWN: usize = 500;

/// The form of one kind of rule.
struct Tab {
    kind: &'static str,
    title: &'static str,
    about: &'static str,
    /// Key, label and an example that works as it stands.
    fields: &'static [(&'static str, &'static str, &'static str)],
}

const TABS: [Tab; 5] = [
    Tab {
        kind: "immutable",
        title: "Immutable tags",
        about: "These tags cannot be moved or deleted, nor can what they need. Leave Tags empty for every tag.",
        fields: &[("tags", "Tags", "v*")],
    },
    Tab {
        kind: "retention",
        title: "Retention",
        about: "A covered tag is deleted unless a rule keeps it. What is deleted can be restored for a while. Leave Tags empty for every tag.",
        fields: &[
            ("tags", "Tags", "pr-*"),
            ("keep_last", "Keep the last", "10"),
            ("pushed_within", "Pushed within", "30d"),
            ("pulled_within", "Pulled within", "90d"),
            ("keep_tags", "Always keep", "v*, latest"),
        ],
    },
    Tab {
        kind: "quota",
        title: "Quotas",
        about: "Each blob that an image needs counts once.",
        fields: &[("limit", "Limit", "500GiB")],
    },
    Tab {
        kind: "scan",
        title: "Scans",
        about: "Images are scanned when they are pushed. A rule that blocks also refuses images without a result.",
        fields: &[
            ("every", "Again every", "24h"),
            ("block", "Block from", "high"),
            ("allow", "Allow until", "CVE-2026-1234=2027-03-01"),
            ("exempt", "Exempt", "robot:signer"),
        ],
    },
    Tab {
        kind: "signature",
        title: "Signatures",
        about: "Public keys verify cosign's signatures, and certificates notation's.",
        fields: &[
            ("keys", "Keys or certificates", "-----BEGIN PUBLIC KEY-----"),
            ("required", "Refuse unsigned images", ""),
            ("exempt", "Exempt", "robot:signer"),
        ],
    },
];

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/policies/{kind}", get(rules).post(add_rule))
        .route("/ui/policies/{kind}/remove", post(remove_rule))
        .route("/ui/retention", post(run_retention))
        .route("/ui/releases", get(releases).post(roll_back))
        .route("/ui/vulnerabilities", get(vulnerabilities))
        .route(
            "/ui/repositories/{name}/-/images/{reference}/scan",
            post(request_scan),
        )
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    name: String,
    q: String,
    after: String,
    dry_run: bool,
}

#[derive(Template)]
#[template(path = "policies.html")]
struct RulesPage {
    tab: &'static Tab,
    items: Vec<DescribedResource>,
    plan: Option<RetainReply>,
}

impl RulesPage {
    /// One for each field of the form, after the repositories.
    fn cells(&self, item: &DescribedResource) -> Vec<String> {
        let entry: Value = serde_json::from_str(&item.json).unwrap_or_default();
        let keys = ["repositories"]
            .into_iter()
            .chain(self.tab.fields.iter().map(|field| field.0));
        keys.map(|key| match &entry[key] {
            Value::String(pem) if key == "keys" => pem.matches("-----BEGIN").count().to_string(),
            Value::String(text) => text.clone(),
            Value::Array(items) => items
                .iter()
                .flat_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(", "),
            Value::Bool(flag) => if *flag { "yes" } else { "no" }.to_owned(),
            Value::Null => "–".to_owned(),
            other => other.to_string(),
        })
        .collect()
    }
}

fn tab(kind: &str) -> Result<&'static Tab> {
    Ok(TABS
        .iter()
        .find(|tab| tab.kind == kind)
        .ok_or_else(|| admin::AdminError::NotFound("this kind of rule".to_owned()))?)
}

async fn rules(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Query(fields): Query<Fields>,
) -> Result<Response> {
    let (tab, governance) = (tab(&kind)?, &call.services.governance);
    let mut plan = None;
    if fields.dry_run {
        plan.insert(governance.retain(&call.who, "", true).await?)
            .tags
            .truncate(DECISIONS_SHOWN);
    }
    page(
        tab.title,
        SECTION,
        &RulesPage {
            tab,
            items: governance.get(&call.who, &[kind]).await?,
            plan,
        },
    )
}

async fn add_rule(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response> {
    let (kind, entry) = (
        tab(&kind)?.kind,
        Map::from_iter(fields.into_iter().map(|(key, text)| (key, text.into()))),
    );
    let request = ApplyRequest {
        document: json!({ kind: [entry] }).to_string(),
        ..ApplyRequest::default()
    };
    let applied = call.services.governance.apply(&call.who, &request).await;
    let warnings = applied.map(|reply| reply.change.unwrap_or_default().warnings);
    let notice = warnings.map(|warnings| {
        warnings
            .iter()
            .fold("Saved the rule.".to_owned(), |text, warning| {
                format!("{text} Note: {warning}.")
            })
    });
    redirect(&call, &format!("/ui/policies/{kind}"), notice)
}

async fn remove_rule(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let kind = tab(&kind)?.kind;
    let removed = call
        .services
        .governance
        .remove(&call.who, kind, &fields.name)
        .await;
    redirect(
        &call,
        &format!("/ui/policies/{kind}"),
        described(removed, format!("Removed the rule {}.", fields.name)),
    )
}

async fn run_retention(call: Extension<Call>) -> Result<Response> {
    let done = call.services.governance.retain(&call.who, "", false).await;
    redirect(
        &call,
        "/ui/policies/retention",
        done.map(|done| format!("Deleted {}.", done.deleted_tags.counted("tag"))),
    )
}

#[derive(Template)]
#[template(path = "releases.html")]
struct ReleasesPage {
    items: Vec<NamedRelease>,
}

async fn releases(call: Extension<Call>) -> Result<Response> {
    page(
        "Releases",
        "releases",
        &ReleasesPage {
            items: call.services.governance.releases(&call.who).await?,
        },
    )
}

async fn roll_back(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let done = call
        .services
        .governance
        .roll_back_release(&call.who, &fields.name)
        .await;
    redirect(
        &call,
        "/ui/releases",
        done.map(|done| format!("Rolled back {}.", done.name)),
    )
}

#[derive(Template)]
#[template(path = "vulnerabilities.html")]
struct VulnerabilitiesPage {
    id: String,
    found: AffectedImages,
}

async fn vulnerabilities(call: Extension<Call>, Query(fields): Query<Fields>) -> Result<Response> {
    let mut found = AffectedImages::default();
    if !fields.q.is_empty() {
        found = call
            .services
            .governance
            .find_vulnerability(&call.who, &fields.q, &fields.after)
            .await?;
    }
    page(
        "Vulnerabilities",
        "vulnerabilities",
        &VulnerabilitiesPage {
            id: fields.q,
            found,
        },
    )
}

async fn request_scan(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Response> {
    let path = format!(
        "/ui/repositories/{}/-/images/{}",
        oci::RepositoryName::parse(&name)?,
        oci::Reference::parse(&reference)?
    );
    let queued = call
        .services
        .governance
        .request_scan(&call.who, &name, &reference)
        .await;
    redirect(
        &call,
        &path,
        queued.map(|_| "The scan is queued.".to_owned()),
    )
}
