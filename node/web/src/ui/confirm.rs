//! The confirmation page. It shows what a submitted form would change (its plan), and resubmits the form with the
//! plan's ID.

use admin::{Held, Review, ReviewOptions};
use askama::Template;
use axum::response::Response;
use http::header::REFERER;
use http::request::Parts;
use proto::admin::Plan;
use responses::headers;

use super::page::page;
use super::show::ShowText as _;
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const PLAN_FIELD: &str = "plan";
const BACK_FIELD: &str = "back";

#[derive(Template)]
#[template(path = "confirm.html")]
struct ConfirmPage {
    plan: Plan,
    is_changed: bool,
    fields: Vec<(String, String)>,
    back: String,
}

/// Returns true if `field` was added by the confirmation page and is not part of the original form.
pub(super) fn is_own(field: &str) -> bool {
    field == PLAN_FIELD || field == BACK_FIELD
}

fn fields(body: &[u8]) -> Draft {
    Draft(form_urlencoded::parse(body).into_owned().collect())
}

pub(crate) fn review_of(body: &[u8]) -> Review {
    let form = fields(body);
    let dry_run = form.is("preview", true);
    let plan_id = if dry_run { "" } else { form.get(PLAN_FIELD) };
    Review::new(ReviewOptions {
        dry_run,
        // Skip the confirmation for forms with a password, because the confirmation page would have to embed the
        // password. These forms do not delete anything.
        asks: plan_id.is_empty() && form.is("password", ""),
        plan_id: plan_id.to_owned(),
        ..ReviewOptions::default()
    })
}

/// Returns the confirmation page if the form's change was stopped for review, and `None` otherwise.
pub(crate) fn confirmation(call: &Call, request: &Parts, body: &[u8]) -> Option<Result<Response>> {
    let (held, mut form) = (call.review.held()?, fields(body));
    let referer =
        headers::text(&request.headers, REFERER).and_then(|url| url.parse::<http::Uri>().ok());
    let referer = referer
        .and_then(|url| Some(url.path_and_query()?.to_string()))
        .unwrap_or_default();
    let back = super::login::local(if form.is(BACK_FIELD, "") {
        &referer
    } else {
        form.get(BACK_FIELD)
    })
    .to_owned();
    form.0
        .retain(|(name, _)| !is_own(name) && name != "password");
    let content = ConfirmPage {
        plan: call.review.plan()?,
        is_changed: held == Held::Changed,
        fields: form.0,
        back,
    };
    Some(page("Confirm", "", &content))
}
