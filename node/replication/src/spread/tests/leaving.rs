//! Uploads while nodes join and leave.

use std::sync::Arc;
use std::time::Duration;

use metadata::command::{Command, RemoveNode, SetNodeState};
use metadata::profile::NodeProfile;
use storage::blob::MemoryBlobs;

use super::{MIB, end_of, start};
use crate::testing::{Cluster, ONE, TWO, noise, staged, stop};

#[tokio::test(start_paused = true)]
async fn a_copy_counts_on_a_node_that_registered_during_the_push() {
    let cluster = Cluster::new(1, 2, 2);
    let body = noise(MIB, 34);
    let staged = staged(&cluster, &body).await;
    let mut spread = start(&cluster, staged.reader());
    let (copies, _) = tokio::join!(spread.finish(end_of(&cluster, &body)), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.log.register(TWO, NodeProfile::default()).unwrap();
        cluster.network.join(TWO, Arc::new(MemoryBlobs::new()))
    });
    assert_eq!(copies.unwrap().holders, [TWO]);
    spread.stragglers(None);
    stop(cluster).await;
}

/// The log refuses a commit that names it, so the client tries again.
#[tokio::test(start_paused = true)]
async fn a_copy_on_a_node_that_was_removed_is_made_elsewhere() {
    let cluster = Cluster::new(4, 2, 2);
    let body = noise(MIB, 35);
    let staged = staged(&cluster, &body).await;
    let mut spread = start(&cluster, staged.reader());
    let end = end_of(&cluster, &body);
    let holders = spread.finish(end).await.unwrap().holders;
    let node = holders[0];
    for command in [
        Command::SetNodeState(SetNodeState::draining(node, true)),
        Command::RemoveNode(RemoveNode { node }),
    ] {
        cluster.log.apply(command).unwrap();
    }
    let mut holders = spread.finish(end).await.unwrap().holders;
    for _ in 0..100 {
        if holders == [node] {
            tokio::time::sleep(Duration::from_millis(5)).await;
            holders = spread.finish(end).await.unwrap().holders;
        }
    }
    assert!(holders.len() == 1 && holders[0] != node, "{holders:?}");
    spread.stragglers(None);
    stop(cluster).await;
}

/// Or a node that drains while pushes go on through it would never be empty.
#[tokio::test(start_paused = true)]
async fn a_node_that_drains_makes_all_copies_elsewhere() {
    let cluster = Cluster::new(4, 3, 2);
    for (seed, change) in (1..).zip([SetNodeState::draining, SetNodeState::down]) {
        let set = |is_so| Command::SetNodeState(change(ONE, is_so));
        cluster.log.apply(set(true)).unwrap();
        let body = noise(MIB, seed);
        let staged = staged(&cluster, &body).await;
        let mut spread = start(&cluster, staged.reader());
        let end = end_of(&cluster, &body);
        let copies = spread.finish(end).await.unwrap();
        assert!(!copies.counts_own);
        assert_eq!(copies.holders.len(), 3);
        // It is back while the client tries again.
        cluster.log.apply(set(false)).unwrap();
        assert!(spread.finish(end).await.unwrap().counts_own);
        spread.stragglers(None);
    }
    stop(cluster).await;
}
