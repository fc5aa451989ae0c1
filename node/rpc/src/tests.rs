//! [`proto::servers`] against the servers that tonic generates.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use proto::admin::health_server::{Health, HealthServer};
use proto::admin::{HealthRequest, HealthVerdict, ListRequestsRequest, RequestList};
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};
use tower::ServiceExt as _;

use crate::Reply;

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

/// The headers with the trailers, and the body.
async fn call(routes: Routes, method: &str, body: &[u8]) -> (http::HeaderMap, Bytes) {
    let request = http::Request::post(proto::admin_path(&format!("Health/{method}")))
        .header("sent", "value")
        .extension("extension")
        .body(Full::new(Bytes::copy_from_slice(body)));
    let Ok(response) = routes.oneshot(request.unwrap()).await;
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    let mut headers = parts.headers;
    headers.extend(body.trailers().cloned().unwrap_or_default());
    (headers, body.to_bytes())
}

#[tokio::test]
async fn a_server_responds_as_the_generated_one() {
    let list = ListRequestsRequest {
        limit: 7,
        ..ListRequestsRequest::default()
    };
    for (method, body, code) in [
        ("Check", frame(&[]), Code::Ok),
        ("ListRequests", frame(&list.encode_to_vec()), Code::NotFound),
        ("ListRequests", frame(&[0xff]), Code::Internal),
        ("Check", Vec::new(), Code::Internal),
        ("Check", frame(&vec![0; 5 << 20]), Code::OutOfRange),
        ("Later", Vec::new(), Code::Unimplemented),
        ("Later/Check", frame(&[]), Code::Unimplemented),
    ] {
        let generated = call(Routes::new(HealthServer::new(Echo)), method, &body).await;
        let ours = call(Routes::new(proto::servers::health(Echo)), method, &body).await;
        assert_eq!(Status::from_header_map(&ours.0).unwrap().code(), code);
        assert_eq!(ours, generated, "{method}, {code}");
    }
}
