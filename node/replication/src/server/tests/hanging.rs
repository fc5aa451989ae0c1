//! A file system that does not answer.

use tokio::runtime::Builder;
use tokio::time::sleep;

use super::{PEER, default_wire, stop};
use crate::peers::BlobPeers;
use crate::server::HEALTH_INTERVAL;
use crate::testing::eventually;

/// It is asked on a blocking thread. Here there is only one, and that is taken.
#[test]
fn a_peer_takes_no_copies_while_its_file_system_hangs() {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build();
    runtime.unwrap().block_on(async {
        let wire = default_wire().await;
        let refuses = || wire.peers.refuses_copies(PEER);
        let hang = || {
            let (end, hanging) = std::sync::mpsc::channel::<()>();
            runtime::blocking(move || hanging.recv());
            end
        };
        eventually("it answers", async || {
            wire.peers.round_trip_us(PEER).is_some()
        })
        .await;
        let end = hang();
        eventually("its trouble is known", async || refuses()).await;
        drop(end);
        eventually("it is well again", async || !refuses()).await;
        // Nor does it keep the node from stopping.
        let _end = hang();
        sleep(2 * HEALTH_INTERVAL).await;
        stop(wire).await;
    });
}
