//! Waits for the signals that interrupt a command.

use futures::future::select_all;
use tokio::signal::unix::{SignalKind, signal};

/// Returns the mask of the signals that this process ignores. If the system does not show that mask, SIGHUP counts as
/// ignored, so that a command under `nohup` keeps running.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(1)
}

/// Takes over SIGINT, SIGTERM and SIGHUP at once, and returns a future for the number of the first that arrives. A
/// signal that was ignored when the process started stays ignored.
pub fn interruption() -> impl Future<Output = i32> {
    let ignored = ignored();
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let wanted = kinds
        .into_iter()
        .filter(|kind| ignored & (1 << (kind.as_raw_value() - 1)) == 0);
    let signals = Vec::from_iter(wanted.filter_map(|kind| Some((kind, signal(kind).ok()?))));
    async move {
        if signals.is_empty() {
            return std::future::pending().await;
        }
        let waits = signals.into_iter().map(|(kind, mut signal)| {
            Box::pin(async move {
                signal.recv().await;
                kind.as_raw_value()
            })
        });
        select_all(waits).await.0
    }
}
