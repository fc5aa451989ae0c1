//! Streams that nobody reads.

use futures::TryStreamExt as _;

use super::*;

#[tokio::test]
async fn readers_that_stand_still_hold_up_nobody_else() {
    let wire = default_wire().await;
    let (_data, blobs) = source();
    let body = noise(12 * MIB, 1);
    let (staged, end) = (stage(&blobs, &body).await, end_of(&body));
    push(&wire.peers, &staged, end).await.unwrap();
    let begin = async |flow| wire.peers.fetch(PEER, &end.digest, 0, flow).await.unwrap();
    let others = async {
        let mut stalled = Vec::new();
        for _ in 0..4 {
            stalled.push(begin(Flow::Paced).await);
        }
        for flow in [Flow::Eager, Flow::Paced] {
            let pieces: Vec<Bytes> = begin(flow).await.bytes.try_collect().await.unwrap();
            assert!(pieces.concat() == body);
        }
        push(&wire.peers, &staged, end).await.unwrap();
    };
    timeout(PATIENCE, others).await.expect("they go on");
    stop(wire).await;
}
