//! Ends a command cleanly on SIGINT, SIGTERM and SIGHUP.

use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::{sleep, timeout};

use crate::hold;

/// The time that a command gets to stop, and then again to release its holds.
const GRACE: Duration = Duration::from_secs(2);

/// Runs `command` until a signal arrives. The command is then dropped, which removes its partial output, and the
/// process exits once the holds on garbage collection are released.
pub(crate) async fn guard<T>(command: impl Future<Output = T>) -> T {
    let signal = runtime::interruption().shared();
    // A command that waits for a file or for standard input cannot be dropped, so another thread ends the process.
    tokio::spawn(signal.clone().then(async |number| {
        sleep(if hold::any_is_open() {
            GRACE
        } else {
            GRACE / 4
        })
        .await;
        exit(number).await
    }));
    let number = tokio::select! {
        biased;
        number = signal => number,
        outcome = Box::pin(command) => return outcome,
    };
    exit(number).await;
    std::future::pending().await
}

async fn exit(signal: i32) {
    drop(timeout(GRACE, hold::release_all()).await);
    eprintln!("clusterctl: interrupted");
    std::process::exit(128 + signal)
}
