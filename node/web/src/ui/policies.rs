//! UI pages for policy rules: immutable tags, retention, quotas, scans, signatures and blocks.

use admin::{Preview, Review, ReviewOptions};
use askama::Template;
use axum::extract::{Path, Query};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use proto::admin::{ApplyRequest, DescribedResource, Plan};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::confirm;
use super::page::{described, example_pattern, noted, page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const SECTION: &str = "policies";

/// A tab of the policies page, which has the form for one kind of rule.
pub(super) struct Tab {
    /// The tab's name in the URL.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    about: &'static str,
    /// The form's fields, each as its key, its label and a valid example value.
    fields: &'static [(&'static str, &'static str, &'static str)],
}

const TABS: [Tab; 7] = [
    Tab {
        name: "immutable",
        title: "Immutable tags",
        about: "Matching tags cannot be moved or deleted, and their images cannot be deleted. Leave \
             Tags empty to match every tag.",
        fields: &[("tags", "Tags", "v*")],
    },
    Tab {
        name: "retention",
        title: "Retention",
        about: "A tag that matches a rule is deleted, unless at least one rule keeps the tag. \
             Deleted tags can be restored for a limited time. Leave Tags empty to match every tag.",
        fields: &[
            ("tags", "Tags", "pr-*"),
            ("keep_last", "Keep the last", "10"),
            ("pushed_within", "Pushed within", "30d"),
            ("pulled_within", "Pulled within", "90d"),
            ("keep_tags", "Always keep", "v*, latest"),
        ],
    },
    Tab {
        name: "untagged",
        title: "Untagged images",
        about: "An image is deleted once it has had no tag and no pull for this long. It can be restored for a while.",
        fields: &[("untagged", "Delete after", "7d")],
    },
    Tab {
        name: "quota",
        title: "Quotas",
        about: "A quota limits the total size of the images in the matching repositories. A blob \
             that several images share counts once.",
        fields: &[("limit", "Limit", "500GiB")],
    },
    Tab {
        name: "scan",
        title: "Scans",
        about: "Images are scanned when they are pushed. If a rule blocks pulls by severity, it also \
             blocks images that have no scan result yet.",
        fields: &[
            ("every", "Rescan every", "24h"),
            ("block", "Block from severity", "high"),
            ("allow", "Allow a finding until", "CVE-2026-1234=2027-03-01"),
            ("ignore_unfixed", "Ignore findings without a fix", ""),
            ("exempt", "Exempt", "robot:signer"),
        ],
    },
    Tab {
        name: "signature",
        title: "Signatures",
        about: "Add public keys to verify cosign signatures, or certificates to verify notation \
             signatures.",
        fields: &[
            ("keys", "Keys or certificates", "-----BEGIN PUBLIC KEY-----"),
            ("required", "Refuse unsigned images", ""),
            ("exempt", "Exempt", "robot:signer"),
        ],
    },
    Tab {
        name: "block",
        title: "Blocked images",
        about: "Nobody can pull a blocked digest or its platforms. You can also block an image on its \
             page. If you are an administrator, enter * under Repositories.",
        fields: &[
            (
                "digest",
                "Digest",
                "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            ),
            ("reason", "Reason", "contains a leaked key"),
        ],
    },
];

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/policies/{kind}", get(rules).post(add_rule))
        .route("/ui/policies/{kind}/remove", post(remove_rule))
        .route("/ui/retention", post(run_retention))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    name: String,
    /// The name of the rule being edited, whose values prefill the form.
    edit: String,
    repositories: String,
    dry_run: bool,
}

impl Tab {
    fn named(name: &str) -> Result<&'static Tab> {
        Ok(TABS
            .iter()
            .find(|tab| tab.name == name)
            .ok_or_else(|| admin::AdminError::NotFound("this kind of rule".to_owned()))?)
    }

    pub(super) fn of(rule: &DescribedResource) -> Option<&'static Tab> {
        Tab::named(if rule.name.ends_with(policy::retention::UNTAGGED) {
            "untagged"
        } else {
            &rule.kind
        })
        .ok()
    }

    fn kind(&self) -> &'static str {
        if self.name == "untagged" {
            "retention"
        } else {
            self.name
        }
    }

    fn url(&self) -> String {
        format!("/ui/policies/{}", self.name)
    }

    /// Returns the label and the displayed value of each field of `rule`.
    pub(super) fn cells(&self, rule: &DescribedResource) -> Vec<(&'static str, String)> {
        let entry = draft_of(rule);
        let cell = |key| match (key, entry.get(key)) {
            ("keys", pem) => pem.matches("-----BEGIN").count().to_string(),
            ("required" | "ignore_unfixed", flag) => {
                if flag == "true" { "yes" } else { "no" }.to_owned()
            }
            (_, text) => text.to_owned(),
        };
        self.fields
            .iter()
            .map(|(key, label, _)| (*label, cell(key)))
            .collect()
    }
}

pub(super) fn draft_of(rule: &DescribedResource) -> Draft {
    let entry: Map<String, Value> = serde_json::from_str(&rule.json).unwrap_or_default();
    let text = |value| match value {
        Value::String(text) => text,
        Value::Array(items) => Vec::from_iter(items.iter().flat_map(Value::as_str)).join(", "),
        other => other.to_string(),
    };
    Draft(
        entry
            .into_iter()
            .map(|(key, value)| (key, text(value)))
            .collect(),
    )
}

#[derive(Template)]
#[template(path = "policies.html")]
struct RulesPage {
    tab: &'static Tab,
    items: Vec<DescribedResource>,
    /// The result of a retention dry run, if the user asked for one.
    preview: Option<Preview>,
    /// The changes that the rule in the form would cause, if the user asked for a preview.
    plan: Option<Plan>,
    draft: Draft,
    example: String,
    is_admin: bool,
    /// True if the user may change rules. An auditor may only read them.
    is_manager: bool,
}

async fn show(
    call: &Call,
    tab: &'static Tab,
    fields: Fields,
    mut draft: Draft,
    preview: Option<Preview>,
) -> Result<Response> {
    let mut items = call
        .services
        .governance
        .get(&call.who, &[tab.kind().to_owned()])
        .await?;
    items.retain(|one| Tab::of(one).is_some_and(|own| own.name == tab.name));
    if let Some(edited) = items.iter().find(|one| one.name == fields.edit) {
        draft = draft_of(edited);
        draft.0.push(("edit".to_owned(), fields.edit));
    }
    draft
        .0
        .push(("repositories".to_owned(), fields.repositories));
    page(
        tab.title,
        SECTION,
        &RulesPage {
            tab,
            items,
            preview,
            plan: call.review.plan().filter(|_| draft.is("preview", true)),
            draft,
            example: example_pattern(call),
            is_admin: call.who.authorize().is_ok(),
            is_manager: call.who.is_manager(),
        },
    )
}

async fn rules(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Query(fields): Query<Fields>,
) -> Result<Response> {
    let plan = if fields.dry_run {
        let review = Review::new(ReviewOptions {
            dry_run: true,
            ..ReviewOptions::default()
        });
        let run = call.services.governance.retain(&call.who, "", true);
        Some(review.guard(Box::pin(run)).await?.into())
    } else {
        None
    };
    show(&call, Tab::named(&kind)?, fields, call.draft.clone(), plan).await
}

async fn add_rule(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response> {
    let (tab, draft, governance) = (Tab::named(&kind)?, Draft(fields), &call.services.governance);
    let own = draft
        .0
        .iter()
        .filter(|(key, _)| key != "edit" && key != "preview" && !confirm::is_own(key))
        // Drop blank fields. Browsers submit them, but empty values in a resource document cause warnings.
        .filter(|(_, text)| !text.trim().is_empty());
    let entry = Map::from_iter(own.map(|(key, text)| (key.clone(), text.as_str().into())));
    let request = ApplyRequest {
        document: json!({ tab.kind(): [entry] }).to_string(),
        dry_run: draft.is("preview", true),
        ..ApplyRequest::default()
    };
    match governance.apply(&call.who, &request).await {
        Ok(_) if request.dry_run => show(&call, tab, Fields::default(), draft, None).await,
        outcome => {
            let warnings = outcome.map(|reply| reply.change.unwrap_or_default().warnings);
            redirect(
                &call,
                &tab.url(),
                warnings.map(|warnings| noted("Saved the rule.".to_owned(), warnings)),
            )
        }
    }
}

async fn remove_rule(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let tab = Tab::named(&kind)?;
    let removed = call
        .services
        .governance
        .remove(&call.who, tab.kind(), &fields.name)
        .await;
    redirect(
        &call,
        &tab.url(),
        described(removed, format!("Removed the rule {}.", fields.name)),
    )
}

async fn run_retention(call: Extension<Call>) -> Result<Response> {
    let done = call.services.governance.retain(&call.who, "", false).await;
    let notice = done.map(|done| {
        format!(
            "Deleted {} and {}.",
            done.deleted_tags.counted("tag"),
            done.deleted_untagged.counted("untagged image")
        )
    });
    redirect(&call, "/ui/policies/retention", notice)
}
