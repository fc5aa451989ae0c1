//! Records each scan before it starts. If the scan kills the node, the node that takes over finds the record and counts a
//! failure, instead of scanning the same image at once.

use std::time::Duration;

use metadata::command::Command;
use metadata::policy::parse_image_name;
use metadata::resource;
use proto::resource::ScanAttempt;
use registry::content::{Local, Result};
use runtime::{Age as _, Shutdown};

use super::due::Image;
use super::share::Share;

/// How long a node waits for its predecessor to delete the records of the scans that it has given up.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

metadata::plain_kind! {
    pub(super) Attempts(ScanAttempt) = "scan-attempt", const IS_BOOKKEEPING: bool = true;
}

/// A scan that is running. If it is dropped, as when the node stops or loses leadership, the image is not at fault, so
/// the record is deleted in the background.
pub(super) struct Attempt {
    local: Local,
    work: Shutdown,
    deletion: Option<Command>,
}

impl Attempt {
    /// Records an attempt to scan the image with this resource name.
    pub(super) async fn begin(local: &Local, work: &Shutdown, key: &str) -> Result<Attempt> {
        let put = resource::put::<Attempts>(key, ScanAttempt {}, None)?;
        let revision = local.propose(put).await?.ok();
        Ok(Attempt {
            local: local.clone(),
            work: work.clone(),
            deletion: revision.map(|revision| resource::delete::<Attempts>(key, Some(revision))),
        })
    }

    /// Deletes the record. Call this once the scan's result is stored.
    pub(super) async fn end(mut self) -> Result<()> {
        if let Some(deletion) = self.deletion.clone() {
            drop(self.local.propose(deletion).await?);
        }
        self.deletion = None;
        Ok(())
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let (local, Some(deletion)) = (self.local.clone(), self.deletion.take()) else {
            return;
        };
        self.work.spawn("forget a cancelled scan", async move {
            if let Err(error) = local.propose(deletion).await {
                tracing::warn!(%error, "failed to delete the record of a cancelled scan; the scan will count as failed");
            }
        });
    }
}

/// Returns the images in `share` whose scans a node's crash interrupted. Call this only while this node runs no scan.
pub(super) async fn interrupted(local: &Local, share: &Share) -> Result<Vec<Image>> {
    let started = runtime::now();
    loop {
        let all = local.look(|view| resource::list::<Attempts>(view, "", None, usize::MAX))?;
        let images = all.iter().filter_map(|one| parse_image_name(&one.name));
        let left = Vec::from_iter(images.filter(|(name, _)| share.covers(name)));
        if left.is_empty() || started.age() >= WITHDRAWAL_TIME {
            return Ok(left);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
