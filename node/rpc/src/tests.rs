//! The table of calls, with handlers that check no role.

use std::sync::Arc;

use admin::{Principal, Review};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use proto::admin::health_server::{Health, HealthServer};
use proto::admin::{HealthRequest, HealthVerdict, ListRequestsRequest, RequestList};
use tonic::body::Body;
use tonic::{Code, Request, Response, Status};
use tower::ServiceExt as _;

use crate::caller::Caller;
use crate::{Calls, Reply};

struct Echo;

#[tonic::async_trait]
impl Health for Echo {
    async fn check(&self, request: Request<HealthRequest>) -> Reply<HealthVerdict> {
        let extension = request.extensions().get::<&str>().unwrap();
        let mut response = Response::new(HealthVerdict {
            problems: vec![extension.repeat(10_000)],
            ..HealthVerdict::default()
        });
        let header = request.metadata().get("sent").unwrap().clone();
        response.metadata_mut().insert("echoed", header);
        Ok(response)
    }

    async fn list_requests(&self, request: Request<ListRequestsRequest>) -> Reply<RequestList> {
        Err(Status::not_found(format!("{:?}", request.get_ref())))
    }
}

fn frame(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap();
    [&[0][..], &length.to_be_bytes(), message].concat()
}

fn request(call: &str, body: &[u8], principal: Principal) -> http::Request<Body> {
    let review = Review::default();
    let request = http::Request::post(proto::admin_path(call))
        .header("sent", "value")
        .extension("extension")
        .extension(Caller { principal, review })
        .body(Body::new(Full::new(Bytes::copy_from_slice(body))));
    request.unwrap()
}

/// Returns the status code, the headers together with the trailers, and the body.
async fn read(response: http::Response<Body>) -> (Code, http::HeaderMap, Bytes) {
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    let mut headers = parts.headers;
    headers.extend(body.trailers().cloned().unwrap_or_default());
    let code = Status::from_header_map(&headers).unwrap().code();
    (code, headers, body.to_bytes())
}

fn table() -> Calls {
    Calls::of(&[proto::servers::health(Arc::new(Echo))])
}

#[tokio::test]
async fn the_table_responds_as_a_generated_server() {
    let list = ListRequestsRequest {
        limit: 7,
        ..ListRequestsRequest::default()
    };
    let list = frame(&list.encode_to_vec());
    for (call, body, code) in [
        ("Health/Check", frame(&[]), Code::Ok),
        ("Health/ListRequests", list, Code::NotFound),
        ("Health/Check", Vec::new(), Code::Internal),
        ("Health/Check", frame(&vec![0; 5 << 20]), Code::OutOfRange),
        ("Health/Later", frame(&[]), Code::Unimplemented),
    ] {
        let request = || request(call, &body, Principal::Operator);
        let Ok(generated) = HealthServer::new(Echo).oneshot(request()).await;
        let ours = read(table().serve(call, request()).await).await;
        assert_eq!(ours.0, code);
        assert_eq!(ours, read(generated).await, "{call}, {code}");
    }
}

#[tokio::test]
async fn the_table_checks_the_role_that_a_handler_forgets() {
    for (call, code) in [
        ("Health/Check", Code::Ok),
        ("Health/ListRequests", Code::PermissionDenied),
        ("Health/Later", Code::PermissionDenied),
    ] {
        let request = request(call, &frame(&[]), Principal::Anybody);
        let response = table().serve(call, request).await;
        assert_eq!(read(response).await.0, code, "{call}");
    }
}

#[tokio::test]
async fn a_call_without_a_caller_is_refused() {
    let refused = table()
        .run("Health/Check", Request::new(Bytes::new()))
        .await;
    assert_eq!(refused.unwrap_err().code(), Code::Unauthenticated);
}
