//! The calls that carry many requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use metadata::ids::NodeId;
use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::{RaftNetworkFactory as _, RaftNetworkV2 as _};
use proto::raft as wire;
use proto::raft::raft_client::RaftClient;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};
use trust::Dialer;

use super::{TestCluster, put};
use crate::network::client::{Connection, Network};
use crate::network::peers::Peers;
use crate::network::standing_call::StandingCall;
use crate::types::{NodeAddress, TypeConfig, Vote};
use crate::{Admission, RaftNode, service};

/// Serves `node` at another address, with `check` before each message.
async fn front(
    node: &Arc<RaftNode>,
    check: impl Fn() -> Result<(), Status> + Send + Sync + 'static,
) -> String {
    let admission = Admission(Arc::new(check));
    let front = InterceptedService::new(service(node.clone()), move |mut call: Request<()>| {
        call.extensions_mut().insert(admission.clone());
        Ok(call)
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tonic::transport::Server::builder().add_service(front);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

async fn connect(node: &RaftNode, grpc_address: String, peers: Arc<Peers>) -> Connection {
    let mut network = Network {
        history: node.history.clone(),
        peers,
        outgoing: node.outgoing.clone(),
        quorum: node.quorum.clone(),
        control_timeout: super::PATIENCE,
    };
    network.new_client(1, &NodeAddress { grpc_address }).await
}

fn heartbeat() -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1000, 2),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_shuts_down_does_not_wait_for_a_hung_peer() {
    let cluster = TestCluster::formed(1).await;
    let node = cluster.node(1);
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = hung.local_addr().unwrap().to_string();
    let mut connection = connect(node, address, node.cluster.peers.clone()).await;
    let outcomes =
        connection.stream_append(stream::iter([heartbeat()]), RPCOption::new(Duration::ZERO));
    let mut outcomes = outcomes.await.unwrap();
    assert!(outcomes.next().now_or_never().is_none());
    node.shutdown(super::soon()).await.unwrap();
    assert_eq!(outcomes.next().now_or_never(), Some(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_link_has_several_appends_in_flight() {
    let cluster = TestCluster::formed(1).await;
    let node = cluster.node(1);
    // A sole voter that the heartbeats depose would elect itself again.
    node.cluster.raft.runtime_config().elect(false);
    // The first response makes the link a long one; the others wait until all are sent.
    let (all_sent, waiting) = std::sync::mpsc::channel::<()>();
    let (is_first, waiting) = (AtomicBool::new(true), Mutex::new(waiting));
    let has_timed_out = Arc::new(AtomicBool::new(false));
    let timed_out = has_timed_out.clone();
    let grpc_address = front(node, move || {
        #[expect(clippy::disallowed_methods, reason = "the hook cannot await")]
        let wait =
            |timeout| tokio::task::block_in_place(|| waiting.lock().unwrap().recv_timeout(timeout));
        if is_first.swap(false, Ordering::SeqCst) {
            let _ = wait(Duration::from_millis(10));
        } else if wait(Duration::from_secs(60)) == Err(RecvTimeoutError::Timeout) {
            timed_out.store(true, Ordering::SeqCst);
        }
        Ok(())
    });
    let grpc_address = grpc_address.await;
    let mut connection = connect(node, grpc_address, Peers::new(Dialer::plain(), &[]).into()).await;
    let appends = stream::iter(vec![heartbeat(); 5]).map(move |append| {
        let _dropped_with_the_stream = &all_sent;
        append
    });
    let outcomes = connection.pipeline(appends);
    let outcomes: Vec<_> = outcomes.collect().await;
    assert_eq!(outcomes, vec![Ok(Ok(None)); 5]);
    assert!(!has_timed_out.load(Ordering::SeqCst));
}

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
    let address = front(node, move || {
        if seen.load(Ordering::SeqCst) {
            return Err(Status::unauthenticated("revoked"));
        }
        Ok(())
    });
    let address = format!("http://{}", address.await);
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
