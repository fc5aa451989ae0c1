//! A backup of one cluster becomes another one.

use std::assert_matches;
use std::collections::BTreeSet;

use bytes::Bytes;
use metadata::command::{Command, OpenTickets, TicketKind};
use metadata::ids::NodeId;
use metadata::invariants;
use metadata::log::MetadataLog as _;

use super::{PATIENCE, TestCluster, eventually, has_tag, put, put_manifest, soon};
use crate::{
    Formation, Member, RaftNode, RaftOptions, RestoreError, StatePart, export_backup, facts,
};

fn waiting(options: &mut RaftOptions) {
    options.members.clear();
    options.formation = Formation::Manual;
}

/// The state of a backup, made now.
async fn backed_up(node: &RaftNode) -> Vec<u8> {
    let mut parts = export_backup(node.checkpoint(soon()).await.unwrap());
    let mut state = Vec::new();
    while let Some(part) = parts.recv().await {
        match part.unwrap() {
            StatePart::Data(bytes) => state.extend_from_slice(&bytes),
            StatePart::Blobs(blobs) => assert_eq!(blobs, [], "no blob was pushed"),
        }
    }
    state
}

async fn restore(
    node: &std::sync::Arc<RaftNode>,
    state: &[u8],
) -> Result<(String, metadata::ids::LogIndex), RestoreError> {
    let mut incoming = node.receive_state()?;
    assert!(matches!(node.receive_state(), Err(RestoreError::Busy)));
    for piece in state.chunks(1000) {
        incoming.write(piece).await?;
    }
    incoming.install("backup-1", PATIENCE).await
}

/// A cluster of three with something in it, and the state of a backup of it.
async fn old_cluster() -> (TestCluster, Vec<u8>) {
    let old = TestCluster::formed(3).await;
    put(old.node(1), "kept").await.unwrap();
    // Several chunks.
    let big = put_manifest("big", Bytes::from(vec![7; 3 << 20]));
    old.node(2).propose(big, "", soon()).await.unwrap();
    let ticket = Command::OpenTickets(OpenTickets {
        kind: TicketKind::Upload,
        node: NodeId(2),
        count: 1,
        ttl_ms: 60_000,
    });
    old.node(2).propose(ticket, "", soon()).await.unwrap();
    let state = backed_up(old.node(3)).await;
    put(old.node(1), "later").await.unwrap();
    (old, state)
}

/// One node of two, restored.
async fn new_cluster(state: &[u8]) -> TestCluster {
    let mut new = TestCluster::seats(2).await;
    new.adjust = waiting;
    new.start(1).await.unwrap();
    restore(new.node(1), state).await.unwrap();
    new
}

fn member(cluster: &TestCluster, node: u64) -> Member {
    Member {
        node: NodeId(node),
        grpc_address: cluster.seat(node).options().grpc_address,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_becomes_a_cluster_with_another_name() {
    let (old, state) = old_cluster().await;
    let mut new = TestCluster::seats(1).await;
    new.adjust = waiting;
    new.start(1).await.unwrap();
    let node = new.node(1).clone();
    assert_eq!(node.prepare_restore("backup-1").unwrap(), None);
    let (name, index) = restore(&node, &state).await.unwrap();
    let applied = old.node(1).status().applied;
    assert!(index < applied, "{index} is not before {applied}");
    assert!(has_tag(&node, "kept") && has_tag(&node, "big") && !has_tag(&node, "later"));
    let old_cluster = facts::cluster(&*old.node(1).state).unwrap().unwrap();
    let cluster = facts::cluster(&*node.state).unwrap().unwrap();
    assert_eq!(cluster.cluster_id, name);
    assert_ne!(cluster.cluster_id, old_cluster.cluster_id);
    assert_ne!(cluster.upload_key, old_cluster.upload_key);
    assert_eq!(facts::nodes(&*node.state).unwrap().len(), 1);
    put(&node, "after").await.unwrap();
    let violations = metadata::log::read(&*node, invariants::check);
    assert_eq!(violations.unwrap(), []);

    // Once more is no second restore, and another backup none at all.
    let again = node.prepare_restore("backup-1").unwrap();
    assert_eq!(again.as_deref(), Some(name.as_str()));
    let other = node.prepare_restore("backup-2");
    assert_matches!(other, Err(RestoreError::NotEmpty { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_survives_a_restart_grows_and_refuses_nodes_of_the_old_cluster() {
    let (old, state) = old_cluster().await;
    let mut new = new_cluster(&state).await;
    put(new.node(1), "after").await.unwrap();
    new.stop(1).await;
    new.start(1).await.unwrap();
    new.start(2).await.unwrap();
    new.hold_leader(1);
    let node = new.node(1).clone();
    node.barrier(soon()).await.unwrap();
    node.add_voter(&member(&new, 2), soon()).await.unwrap();
    eventually("the second node has it all", || {
        has_tag(new.node(2), "kept") && has_tag(new.node(2), "after")
    })
    .await;

    // A node of the old cluster is refused under the number it has.
    let refused = node.add_voter(&member(&old, 3), soon()).await.unwrap_err();
    assert!(refused.to_string().contains("another cluster"), "{refused}");
    put(old.node(1), "goes-on").await.unwrap();
    let members = node.status().members;
    let members: BTreeSet<NodeId> = members.iter().map(|member| member.node).collect();
    assert_eq!(members, [NodeId(1), NodeId(2)].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_a_newer_cluster_is_refused_by_name() {
    let old = TestCluster::formed(1).await;
    let node = old.node(1);
    eventually("its level is in force", || {
        node.level_in_force().unwrap() > 1
    })
    .await;
    let state = backed_up(node).await;
    let mut new = TestCluster::seats(1).await;
    new.adjust = |options| {
        waiting(options);
        options.profile.feature_level = 1;
    };
    new.start(1).await.unwrap();
    let refused = restore(new.node(1), &state).await.unwrap_err();
    let is_named = matches!(refused, RestoreError::TooOld { known: 1, .. });
    assert!(is_named, "{refused}");
    assert_eq!(new.node(1).prepare_restore("backup-1").unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_state_and_a_node_that_has_one_are_refused() {
    let old = TestCluster::formed(1).await;
    put(old.node(1), "kept").await.unwrap();
    let state = backed_up(old.node(1)).await;
    let refused = old.node(1).prepare_restore("backup-1");
    assert_matches!(refused, Err(RestoreError::NotEmpty { .. }));

    let mut new = TestCluster::seats(1).await;
    new.open(1).await.unwrap();
    let refused = new.node(1).prepare_restore("backup-1");
    assert_matches!(refused, Err(RestoreError::NotWaiting));
    new.stop(1).await;

    new.adjust = waiting;
    new.start(1).await.unwrap();
    let node = new.node(1).clone();
    let mut flipped = state.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    // A snapshot of Raft has the same form, but the nodes of its cluster in it.
    let mut raft_snapshot = Vec::new();
    let checkpoint = old.node(1).checkpoint(soon()).await.unwrap();
    checkpoint.export(&mut raft_snapshot).unwrap();
    for bad in [
        &flipped,
        &state[..state.len() - 1].to_vec(),
        &raft_snapshot,
        &Vec::new(),
    ] {
        let refused = restore(&node, bad).await;
        assert_matches!(refused, Err(RestoreError::Storage(_)));
        assert_eq!(node.prepare_restore("backup-1").unwrap(), None);
    }
    let left = std::fs::read_dir(new.seat(1).directory.path().join("received"));
    assert_eq!(left.unwrap().count(), 0, "nothing is left of them");
    restore(&node, &state).await.unwrap();
    assert!(has_tag(&node, "kept"));
}
