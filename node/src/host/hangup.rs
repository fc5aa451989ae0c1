//! Handles SIGHUP, which makes a running node reload its certificates and login files.

use std::io;
use std::sync::LazyLock;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

static SIGNALS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Installs the SIGHUP handler. From then on, the signal triggers a reload instead of ending the process.
pub fn listen() -> io::Result<()> {
    let mut signals = signal(SignalKind::hangup())?;
    #[expect(clippy::disallowed_methods, reason = "it lasts as long as the process")]
    tokio::spawn(async move {
        while signals.recv().await.is_some() {
            tracing::info!(
                "got SIGHUP; reloading certificates and login files. Changed settings need a restart"
            );
            SIGNALS.send_replace(());
        }
    });
    Ok(())
}

/// Returns a receiver that is notified of every future SIGHUP.
pub(crate) fn subscribe() -> watch::Receiver<()> {
    SIGNALS.subscribe()
}
