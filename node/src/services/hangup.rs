//! SIGHUP, which makes a serving node read its certificates and login files again.

use std::io;
use std::sync::LazyLock;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

static SIGNALS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// From now on the signal no longer ends the process.
pub fn listen() -> io::Result<()> {
    let mut signals = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while signals.recv().await.is_some() {
            tracing::info!("got SIGHUP; reloading certificates and login files");
            SIGNALS.send_replace(());
        }
    });
    Ok(())
}

/// Changes with every later signal.
pub(crate) fn subscribe() -> watch::Receiver<()> {
    SIGNALS.subscribe()
}
