//! Copies too many, in numbers.

use std::assert_matches;
use std::time::Duration;

use metadata::command::{Command, CommitBlob, OpenTickets, TicketKind};
use metadata::ids::NodeId;
use metadata::log;
use metadata::query;
use metadata::response::Response;

use super::fixture::*;
use crate::{HealOptions, RegistryOptions};

/// More than one round looks at.
const BLOBS: u32 = 4_200;

const DELAY_MS: u64 = 60_000;

/// Counts a copy on both nodes, without any bytes.
fn commit(cluster: &Cluster, number: u32) {
    let apply = |command| cluster.log.apply(command).unwrap().response;
    let opened = apply(Command::OpenTickets(OpenTickets {
        kind: TicketKind::Upload,
        node: NodeId(1),
        count: 1,
        ttl_ms: DELAY_MS,
    }));
    let Response::TicketsOpened { first, .. } = opened else {
        panic!("{opened:?}");
    };
    let committed = apply(Command::CommitBlob(CommitBlob {
        ticket: first,
        repository: repository(),
        digest: sha256(&number.to_be_bytes()),
        size_bytes: 4,
        holders: vec![NodeId(1), NodeId(2)],
        stragglers: 0,
    }));
    assert_matches!(committed, Response::BlobCommitted { .. });
}

#[tokio::test]
async fn all_that_became_too_many_together_is_dropped_after_one_delay() {
    let options = RegistryOptions {
        heal: HealOptions {
            // The test asks for the rounds.
            repair_interval: Duration::from_secs(3_600),
            trim_delay_ms: DELAY_MS,
            ..HealOptions::default()
        },
        ..RegistryOptions::default()
    };
    let cluster = Cluster::with_options(2, 1, 1, options);
    (0..BLOBS).for_each(|number| commit(&cluster, number));
    let trim = || async {
        for node in [1, 2] {
            cluster.registry(node).trim_surplus().await.unwrap();
        }
    };
    let held_by_both = || {
        let groups = log::read(&cluster.log, query::blob_groups).unwrap();
        let both = groups.iter().filter(|group| group.holders.len() == 2);
        both.map(|group| group.held.blobs).sum::<u64>()
    };
    trim().await;
    assert_eq!(held_by_both(), u64::from(BLOBS), "not before the delay");
    cluster.log.advance_ms(DELAY_MS).unwrap();
    trim().await;
    trim().await;
    assert_eq!(held_by_both(), 0);
}
