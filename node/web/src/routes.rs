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
pub struct Routes(Router);

impl Default for Routes {
    fn default() -> Routes {
        Routes(api::router().merge(ui::router()))
    }
}

impl Routes {
    /// Runs the handler of a request whose caller is identified. A form that fails gets its page again.
    pub async fn handle(
        &self,
        parts: &Parts,
        body: Bytes,
        call: &mut Call,
    ) -> Result<Response, HttpError> {
        let request = Request::from_parts(parts.clone(), Body::from(body.clone()));
        let mut response = self.route(request, call).await?;
        if let Some(refused) = response.extensions_mut().remove::<Refused>() {
            let mut again = Request::from_parts(parts.clone(), Body::empty());
            (*again.method_mut(), call.draft) = (Method::GET, Draft::of_body(&body));
            response = self.route(again, call).await?;
            *response.status_mut() = refused.status;
            response.extensions_mut().insert(refused);
        }
        Ok(response)
    }

    async fn route(&self, mut request: Request<Body>, call: &Call) -> Result<Response, HttpError> {
        encode_repository(request.uri_mut());
        request.extensions_mut().insert(call.clone());
        let Ok(response) = self.0.clone().oneshot(request).await;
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
