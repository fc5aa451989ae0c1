//! Writes whose permissions change between the check and the commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use metadata::event::{self, DEFAULT_RETENTION, EventRetention};
use metadata::resource::{self, SINGLETON};

use super::fixture::*;
use crate::{Caller, Permit, RegistryError};

/// The resources change right after each of the first `changes` checks, and the first `allowed` checks pass. Returns whether
/// the blob was committed, and the number of checks.
async fn upload(changes: usize, allowed: usize) -> (bool, usize) {
    let (cluster, checks) = (Cluster::single(), Arc::new(AtomicUsize::new(0)));
    cluster.raise_to_floor();
    let (log, counted) = (cluster.log.clone(), checks.clone());
    let permit = Permit::new(move || {
        let number = counted.fetch_add(1, Ordering::Relaxed);
        if number < changes {
            log.apply(resource::put::<EventRetention>(SINGLETON, DEFAULT_RETENTION, None).unwrap())
                .unwrap();
        }
        (number < allowed)
            .then_some(())
            .ok_or(RegistryError::Denied(String::new()))
    });
    let (caller, blob) = (
        Caller {
            permit: Some(permit),
            ..caller()
        },
        pattern(100, 1),
    );
    let is_pushed = cluster
        .registry(1)
        .push_blob(&caller, &repository(), &sha256(&blob), chunk(&blob))
        .await
        .is_ok();
    let audited = event::after(&cluster.log.snapshot(), 0, 9, |event| {
        event.action == "blob.push"
    })
    .unwrap();
    assert_eq!(
        [cluster.holders(&sha256(&blob)).len(), audited.events.len()],
        [usize::from(is_pushed); 2]
    );
    (is_pushed, checks.load(Ordering::Relaxed))
}

#[tokio::test]
async fn a_revocation_just_before_the_commit_stops_it() {
    assert_eq!(upload(0, 1).await, (true, 1));
    assert_eq!(upload(1, 1).await, (false, 2));
}

#[tokio::test]
async fn unrelated_changes_fail_no_upload() {
    assert_eq!(upload(1, 9).await, (true, 2));
    assert_eq!(upload(9, 9).await, (true, 3));
}
