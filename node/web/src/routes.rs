//! From a request to its handler, and from the handler's outcome to a response.

use axum::Router;
use axum::body::{Body, Bytes};
use axum::response::Response;
use http::request::Parts;
use http::{Method, Request, Uri};
use responses::HttpError;
use tower::ServiceExt as _;

use crate::call::Call;
use crate::draft::{Draft, Refused};
use crate::{api, error, ui};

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
    /// Runs the handler of a request whose caller is identified.
    pub async fn handle(
        &self,
        parts: &Parts,
        body: Bytes,
        call: &mut Call,
    ) -> Result<Response, HttpError> {
        let sent = &parts.uri;
        let mut parts = parts.clone();
        encode_repository(&mut parts.uri);
        if parts.method.is_safe() && sent.path().starts_with("/api/") {
            let response = self.route(parts, body, call).await?;
            Ok(api::empty::annotate(response, sent))
        } else if parts.method.is_safe() {
            self.route(parts, body, call).await
        } else if let Some(operation) = self.operations.iter().find(|one| one.matches(&parts)) {
            let (review, body) = operation.read(&mut parts, body)?;
            call.set_review(api::empty::review(&review, sent.path(), &parts.uri, &body));
            let outcome = self.route(parts, body, call).await;
            api::with_plan(&call.review, outcome).await
        } else {
            self.submit(parts, body, call).await
        }
    }

    /// A form whose change needs a confirmation gets its plan, and one that fails gets its page again.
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
        let Ok(response) = self.router.clone().oneshot(request).await;
        error::of_response(response).await
    }
}

/// Puts a page, or an error under `/ui`, into the layout. Other errors become JSON.
pub async fn render(call: &Call, parts: &Parts, outcome: Result<Response, HttpError>) -> Response {
    if parts.uri.path().starts_with("/ui") {
        ui::frame(call, parts, outcome).await
    } else {
        outcome.unwrap_or_else(error::for_api)
    }
}

/// Makes the name in `…/repositories/team/app/-/tags` one segment. `-` is no valid component, so it ends the name.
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
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_name_becomes_one_segment(name in "(tags|images|a-b|repositories)(/(tags|images|x)){0,3}", tail in "(/-/tags(/v1)?)?") {
            let mut uri: Uri = format!("/api/v1/repositories/{name}{tail}?q=a/b").parse().unwrap();
            encode_repository(&mut uri);
            prop_assert_eq!(uri.to_string(), format!("/api/v1/repositories/{}{tail}?q=a/b", name.replace('/', "%2F")));
        }
    }
}
