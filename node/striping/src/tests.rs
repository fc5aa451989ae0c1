use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, future, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use proptest::prelude::*;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use crate::Budget;
use crate::link::stripes_wanted;
use crate::merge::merge;
use crate::split::split;

/// Frames of these sizes, `pause` apart, and then trailers.
fn source(sizes: &[usize], pause: Duration) -> (Body, Vec<u8>) {
    let data = Vec::from_iter(
        sizes
            .iter()
            .zip(0..)
            .map(|(size, byte)| Bytes::from(vec![byte; *size])),
    );
    let whole = data.concat();
    let frames = stream::iter(data)
        .map(Frame::data)
        .chain(stream::iter([Frame::trailers(http::HeaderMap::new())]));
    let frames = frames.then(move |frame| async move {
        sleep(pause).await;
        Ok::<_, Status>(frame)
    });
    (Body::new(StreamBody::new(frames)), whole)
}

proptest! {
    #[test]
    fn the_body_arrives_whole_whenever_stripes_join_and_however_slow_they_are(
        sizes in prop::collection::vec(prop_oneof![9 => 0..50_usize, 1 => 500_000..600_000_usize], 0..30),
        stripes in prop::collection::vec((0..40_u64, 0..20_u64), 0..6),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let (body, whole) = source(&sizes, Duration::from_millis(1));
            let (body, splitter) = split(body);
            let (body, merger) = merge(body);
            for (start_ms, delay_ms) in stripes {
                let (splitter, merger) = (splitter.clone(), merger.clone());
                tokio::spawn(async move {
                    sleep(Duration::from_millis(start_ms)).await;
                    let Some(inlet) = merger.add_stripe() else { return };
                    let delayed = |piece| async move {
                        sleep(Duration::from_millis(delay_ms)).await;
                        Ok(piece)
                    };
                    inlet.feed(splitter.add_stripe().then(delayed)).await;
                });
            }
            let collected = body.collect().await.unwrap();
            assert!(collected.trailers().is_some());
            assert!(collected.to_bytes() == whole);
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_piece_is_an_error() {
    let (body, splitter) = split(source(&[10; 3], Duration::ZERO).0);
    let (body, merger) = merge(body);
    let lossy = splitter
        .add_stripe()
        .filter(|piece| future::ready(piece.offset_bytes != 10));
    tokio::spawn(merger.add_stripe().unwrap().feed(lossy.map(Ok)));
    assert_eq!(
        body.collect().await.unwrap_err().code(),
        tonic::Code::Unavailable
    );
}

#[tokio::test(start_paused = true)]
async fn a_broken_stripe_fails_a_body_that_waits_for_it() {
    let (body, splitter) = split(source(&[10; 9], Duration::ZERO).0);
    let _unread = splitter.clone().add_stripe();
    let sending = tokio::spawn(body.collect());
    sleep(Duration::from_secs(1)).await;
    splitter.failed.cancel();
    assert!(sending.await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn an_idle_body_keeps_only_its_first_stripe() {
    let (body, splitter) = split(source(&[10; 3], Duration::from_secs(60)).0);
    let stripes = [(); 3].map(|()| splitter.clone().add_stripe().count());
    tokio::spawn(body.collect());
    assert_eq!(future::join_all(stripes).await, [3, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_body_gives_up_its_last_stripe() {
    let (body, splitter) = split(source(&[10], Duration::from_secs(3600)).0);
    let (pieces, sent) = tokio::join!(splitter.add_stripe().count(), body.collect());
    assert!(pieces == 0 && sent.is_err());
}

#[test]
fn stripes_follow_the_traffic_and_are_shared() {
    assert_eq!(stripes_wanted(200_000, 1, 12), 0, "10 Mbit/s at 150 ms");
    assert_eq!(stripes_wanted(2 << 20, 1, 12), 8);
    assert_eq!(stripes_wanted(20 << 20, 1, 12), 12);
    assert_eq!(stripes_wanted(20 << 20, 3, 12), 4);
    assert_eq!(
        stripes_wanted(20 << 20, 1, Budget::new(0).stripes_per_link),
        0
    );
}

#[test]
fn the_budget_bounds_both_directions_together() {
    let budget = Budget::new(11 << 20);
    let held = [
        budget.for_receiving().unwrap(),
        budget.for_receiving().unwrap(),
    ];
    assert!(budget.for_sending().is_none());
    drop(held);
    assert!(budget.for_sending().is_some());
}

#[tokio::test(start_paused = true)]
async fn late_pings_make_a_link_long_only_if_none_is_quick() {
    let link = crate::Link::new(Budget::default(), || unreachable!("nothing is sent"));
    assert!(!link.is_short());
    link.note_round_trip(Duration::from_millis(1));
    for (seconds, is_short) in [(20, true), (20, false)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        link.note_round_trip(Duration::from_millis(80));
        assert_eq!(link.is_short(), is_short);
    }
}
