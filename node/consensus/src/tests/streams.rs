//! The calls that carry many requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use metadata::ids::NodeId;
use proto::raft as wire;
use proto::raft::raft_client::RaftClient;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};

use super::{TestCluster, put};
use crate::network::standing_call::StandingCall;
use crate::{Admission, service};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_response_to_a_cancelled_request_is_not_taken_for_the_next() {
    let cluster = TestCluster::formed(1).await;
    let node = cluster.node(1);
    let (peers, address) = (&node.cluster.peers, node.cluster.leader().unwrap().address);
    let mut call = StandingCall::default();
    for round in 0..5 {
        let index = put(node, &format!("tag-{round}")).await.unwrap();
        let standing = call.ask(peers, NodeId(1), &address).await.unwrap();
        assert!(standing.leadership.unwrap().committed_index >= index.0);
        let _ = call.ask(peers, NodeId(1), &address).now_or_never();
        // Lets the response be made before the next write.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_that_is_no_longer_let_in_loses_its_open_calls() {
    let cluster = TestCluster::formed(1).await;
    let node = cluster.node(1);
    let is_revoked = Arc::new(AtomicBool::new(false));
    let seen = is_revoked.clone();
    let admission = Admission(Arc::new(move || {
        if seen.load(Ordering::SeqCst) {
            return Err(Status::unauthenticated("revoked"));
        }
        Ok(())
    }));
    let front = InterceptedService::new(service(node.clone()), move |mut call: Request<()>| {
        call.extensions_mut().insert(admission.clone());
        Ok(call)
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_service(front);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let mut client = RaftClient::connect(address).await.unwrap();
    let peers = &node.cluster.peers;

    let (questions, outgoing) = mpsc::channel(1);
    let standings = client.standing_stream(peers.request(NodeId(1), ReceiverStream::new(outgoing)));
    let mut standings = standings.await.unwrap().into_inner();
    let (appends, outgoing) = mpsc::channel(1);
    let responses = client.append_stream(peers.request(NodeId(1), ReceiverStream::new(outgoing)));
    let mut responses = responses.await.unwrap().into_inner();
    questions.send(wire::StandingRequest {}).await.unwrap();
    assert!(standings.message().await.unwrap().is_some());

    is_revoked.store(true, Ordering::SeqCst);
    questions.send(wire::StandingRequest {}).await.unwrap();
    appends.send(wire::AppendRequest::default()).await.unwrap();
    assert_eq!(
        standings.message().await.unwrap_err().code(),
        Code::Unauthenticated
    );
    assert_eq!(
        responses.message().await.unwrap_err().code(),
        Code::Unauthenticated
    );
}
