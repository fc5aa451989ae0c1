//! Batches concurrent callers into rounds that share one read index request. A caller cannot use a request that was
//! sent before the caller arrived, so on a high-latency link several rounds run at once.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::{CALLERS, ROUNDS_AT_ONCE};

/// The minimum time between the starts of two overlapping rounds. If the round-trip time is shorter than this, it is
/// cheaper to wait for the running round and batch more callers into the next round.
const GAP_MIN: Duration = Duration::from_millis(10);

/// Answers the `waiting` callers in batches, with one call of `ask` per batch. Each call borrows an element of `idle`,
/// which limits concurrency. Returns when the channel is closed.
pub(super) async fn run<A, T: Copy, F: Future<Output = (T, A)>>(
    mut waiting: mpsc::Receiver<oneshot::Sender<T>>,
    mut idle: Vec<A>,
    ask: impl Fn(A) -> F,
) {
    let (mut running, mut started, mut gap) = (FuturesUnordered::new(), Instant::now(), GAP_MIN);
    loop {
        let overlaps = !running.is_empty();
        let next = async {
            if overlaps {
                sleep_until(started + gap).await;
            }
            waiting.recv().await
        };
        let first = tokio::select! {
            Some((asker, share)) = running.next() => {
                idle.push(asker);
                gap = GAP_MIN.max(share);
                continue;
            }
            first = next, if !idle.is_empty() => first,
        };
        let (Some(first), Some(asker)) = (first, idle.pop()) else {
            return;
        };
        // Yield, so that other runnable tasks can queue their requests and join this round.
        tokio::task::yield_now().await;
        let round = Vec::from_iter(
            [first]
                .into_iter()
                .chain(std::iter::from_fn(|| waiting.try_recv().ok()))
                .take(CALLERS),
        );
        started = Instant::now();
        let asked = ask(asker);
        running.push(async move {
            let (answer, asker) = asked.await;
            for caller in round {
                // Sending fails if the caller has already timed out.
                let _ = caller.send(answer);
            }
            (asker, started.elapsed() / ROUNDS_AT_ONCE)
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_gets_a_later_round_without_waiting_for_the_current_one() {
        const ROUND_TRIP: Duration = Duration::from_millis(160);
        let (callers, waiting) = mpsc::channel(CALLERS);
        tokio::spawn(run(waiting, vec![(); 8], |()| async {
            let asked = Instant::now();
            sleep(ROUND_TRIP).await;
            (asked, ())
        }));
        let read = async |after_ms| {
            sleep(Duration::from_millis(after_ms)).await;
            let ((caller, answer), called) = (oneshot::channel(), Instant::now());
            callers.send(caller).await.unwrap();
            assert!((called..=called + ROUND_TRIP / 8).contains(&answer.await.unwrap()));
        };
        read(0).await;
        futures::future::join_all((0..500).map(read)).await;
    }
}
