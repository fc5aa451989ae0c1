//! Routes each request to its handler, and turns the handler's result into a response.

use admin::Review;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::response::Response;
use http::request::Parts;
use http::{Method, Request, Uri};
use responses::HttpError;
use tower::ServiceExt as _;

use crate::call::Call;
use crate::draft::{Draft, Refused};
use crate::{api, error, names, ui};

/// Every route under `/api/` and `/ui/`.
pub struct Routes {
    router: Router,
    operations: Vec<api::Operation>,
}

impl Default for Routes {
    fn default() -> Routes {
        let (router, operations) = api::router();
        Routes {
            router: router.merge(ui::router()),
            operations,
        }
    }
}

impl Routes {
    /// Runs the handler for a request. The caller must already have been identified.
    pub async fn handle(
        &self,
        parts: &Parts,
        body: Bytes,
        call: &mut Call,
    ) -> Result<Response, HttpError> {
        let sent = &parts.uri;
        let mut parts = parts.clone();
        encode_repository(&mut parts.uri);
        if parts.method.is_safe() {
            let notes = names::convert(call, &mut parts.uri).await?;
            let mut response = self.route(parts, body, call).await?;
            if sent.path().starts_with("/api/") {
                notes.add_headers(&mut response);
                return Ok(api::empty::annotate(response, sent));
            }
            response.extensions_mut().insert(notes);
            Ok(response)
        } else if let Some(operation) = self.operations.iter().find(|one| one.matches(&parts)) {
            let (review, body) = operation.read(&mut parts, body)?;
            call.set_review(api::empty::review(&review, sent.path(), &parts.uri, &body));
            let outcome = self.route(parts, body, call).await;
            api::with_plan((operation, sent), &call.review, outcome).await
        } else {
            self.submit(parts, body, call).await
        }
    }

    /// Handles a form submission. Shows a confirmation page if the change needs one, and shows the form again if the
    /// change fails.
    async fn submit(
        &self,
        mut parts: Parts,
        body: Bytes,
        call: &mut Call,
    ) -> Result<Response, HttpError> {
        call.set_review(ui::review_of(&body));
        let outcome = self.route(parts.clone(), body.clone(), call).await;
        if let Some(page) = ui::confirmation(call, &parts, &body) {
            return page;
        }
        let mut response = outcome?;
        if let Some(refused) = response.extensions_mut().remove::<Refused>() {
            (parts.method, call.draft) = (Method::GET, Draft::of_body(&body));
            response = self.route(parts, Bytes::new(), call).await?;
            *response.status_mut() = refused.status;
            response.extensions_mut().insert(refused);
        }
        Ok(response)
    }

    async fn route(&self, parts: Parts, body: Bytes, call: &Call) -> Result<Response, HttpError> {
        let mut request = Request::from_parts(parts, Body::from(body));
        request.extensions_mut().insert(call.clone());
        dispatch(&self.router, request, &call.review).await
    }
}

async fn dispatch(
    router: &Router,
    request: Request<Body>,
    review: &Review,
) -> Result<Response, HttpError> {
    let Ok(response) = review.guard(router.clone().oneshot(request)).await;
    error::of_response(response).await
}

/// Builds the final response. Under `/ui`, pages and errors are wrapped in the HTML layout. Elsewhere, errors are
/// returned as JSON.
pub async fn render(call: &Call, parts: &Parts, outcome: Result<Response, HttpError>) -> Response {
    if parts.uri.path().starts_with("/ui") {
        ui::frame(call, parts, outcome).await
    } else {
        outcome.unwrap_or_else(error::for_api)
    }
}

/// Percent-encodes the slashes of the repository name in a path such as `…/repositories/team/app/-/tags`, so that the
/// router sees one segment. The name ends at `/-/`, which cannot occur in a valid name.
fn encode_repository(uri: &mut Uri) {
    let mut prefixes = ["/api/v1/repositories/", "/ui/repositories/"].into_iter();
    let Some((prefix, rest)) =
        prefixes.find_map(|prefix| Some((prefix, uri.path().strip_prefix(prefix)?)))
    else {
        return;
    };
    let rest = rest.trim_end_matches('/');
    let (name, tail) = rest.split_at(rest.find("/-/").unwrap_or(rest.len()));
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    if let Ok(encoded) = format!("{prefix}{}{tail}{query}", name.replace('/', "%2F")).parse() {
        *uri = encoded;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use axum::routing::any;
    use fixture::Fixture;
    use http::StatusCode;
    use metadata::command::{Command, Tick};
    use proptest::prelude::*;
    use proto::operations::OPERATIONS;
    use serde_json::Value;

    use super::*;

    /// Runs a handler that ignores the review and reports success. Also returns whether it changed the state.
    async fn forget(review: &Review) -> (Result<Response, HttpError>, bool) {
        let fixture = Fixture::default();
        let log = fixture.log();
        let before = log.committed();
        let router = Router::new().fallback(any(async move || {
            let change = Command::Tick(Tick {
                previous_sequence: 0,
                elapsed_ms: 1,
            });
            let deadline = tokio::time::Instant::now().into_std();
            drop(log.propose(change, "", deadline).await);
            StatusCode::NO_CONTENT
        }));
        let outcome = dispatch(&router, Request::default(), review).await;
        (outcome, fixture.log().committed() != before)
    }

    #[tokio::test]
    async fn a_rest_call_that_forgets_its_review_fails_and_no_dry_run_becomes_real() {
        let operations = Routes::default().operations;
        for query in ["dry_run=true", "strict=true", "plan=0", ""] {
            let request = Request::delete(format!("/api/v1/repositories/app?{query}"));
            let (mut parts, ()) = request.body(()).unwrap().into_parts();
            let operation = operations.iter().find(|one| one.matches(&parts)).unwrap();
            let (review, _) = operation.read(&mut parts, Bytes::new()).unwrap();
            let (outcome, is_changed) = forget(&review).await;
            assert_eq!(is_changed, query.is_empty(), "{query}");
            let error = api::with_plan((operation, &parts.uri), &review, outcome).await;
            assert!(error.unwrap_err().status().is_server_error(), "{query}");
        }
    }

    #[tokio::test]
    async fn a_form_that_forgets_its_review_changes_nothing() {
        for form in ["", "preview=true", "plan=0", "preview=true&password=x"] {
            let (_, is_changed) = forget(&ui::review_of(form.as_bytes())).await;
            assert!(!is_changed, "{form}");
        }
        let review = ui::review_of(b"");
        review.proceed_without_plan().unwrap();
        assert!(forget(&review).await.1);
    }

    #[tokio::test]
    async fn the_table_of_operations_has_every_route_once() {
        let request = Request::get("/api/v1/openapi.json").body(Body::empty());
        let Ok(response) = api::router().0.oneshot(request.unwrap()).await;
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
        let document: Value = serde_json::from_slice(&body.unwrap()).unwrap();
        let mut unlisted = BTreeSet::new();
        for methods in document["paths"].as_object().unwrap().values() {
            for declared in methods.as_object().unwrap().values() {
                let id = declared["operationId"].as_str().unwrap();
                assert!(unlisted.insert(id), "two routes are named {id}");
            }
        }
        for id in OPERATIONS.iter().flat_map(|one| one.routes) {
            let is_known = unlisted.remove(id);
            assert!(is_known, "{id} does not exist, or is listed twice");
        }
        assert!(unlisted.is_empty(), "not in the table: {unlisted:?}");
    }

    proptest! {
        #[test]
        fn any_name_becomes_one_segment(name in "(tags|images|a-b|repositories)(/(tags|images|x)){0,3}", tail in "(/-/tags(/v1)?)?") {
            let mut uri: Uri = format!("/api/v1/repositories/{name}{tail}?q=a/b").parse().unwrap();
            encode_repository(&mut uri);
            prop_assert_eq!(uri.to_string(), format!("/api/v1/repositories/{}{tail}?q=a/b", name.replace('/', "%2F")));
        }
    }
}
