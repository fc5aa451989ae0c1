//! Decides which image to scan next. Requested scans come first, then newly pushed images, and then the most overdue
//! rescans. Rescans also get a fixed share of the scans, so that requests and pushes cannot starve them.

use std::collections::{BTreeSet, VecDeque};

use metadata::event;
use metadata::policy::parse_image_name;
use metadata::resource;
use metadata::view::MetadataView;
use oci::Digest;
use registry::content::Result;

use super::Requests;
use super::due::{DueImages, Image};
use super::share::Share;
use crate::Policies;

/// While rescans are due, at least one in every `RESCAN_SHARE` scans is a rescan.
const RESCAN_SHARE: u32 = 4;
/// The number of requests or events that are read at once.
pub(super) const BATCH: usize = 64;

#[derive(Default)]
pub(super) struct Queue {
    /// The repositories whose images are queued.
    share: Share,
    /// The cursor of the last event that was handled. If `None`, only future events are handled.
    events: Option<u64>,
    /// The newly pushed images that were found in the events so far, oldest first.
    pushed: VecDeque<Image>,
    pub(super) due: DueImages,
    /// The number of scans since rescans last had their turn.
    since_rescan: u32,
}

impl Queue {
    /// Resets the queue if the node's share has changed, because the pass over all images skipped other nodes' repositories.
    pub(super) fn assign(&mut self, share: &Share) {
        if self.share != *share {
            *self = Queue {
                share: share.clone(),
                ..Queue::default()
            };
        }
    }

    /// Returns true if the scan job should continue without a pause.
    pub(super) fn has_work(&self) -> bool {
        !self.pushed.is_empty() || self.due.has_work()
    }
}

impl Policies {
    /// Returns the next image to scan. Skips the images in `taken`, whose scans may still be running.
    pub(super) async fn next_image(
        &self,
        queue: &mut Queue,
        taken: &BTreeSet<Image>,
    ) -> Result<Option<Image>> {
        loop {
            match self.next_candidate(queue, taken).await? {
                Some(image) if taken.contains(&image) => {}
                next => return Ok(next),
            }
        }
    }

    async fn next_candidate(
        &self,
        queue: &mut Queue,
        taken: &BTreeSet<Image>,
    ) -> Result<Option<Image>> {
        // Set the event cursor before the first pass begins. The pass finds the images that were pushed earlier, and the
        // events cover those that are pushed later.
        if queue.events.is_none() {
            queue.events = Some(self.local.look(event::chain)?.last);
        }
        queue.since_rescan += 1;
        if queue.since_rescan >= RESCAN_SHARE {
            queue.since_rescan = 0;
            self.advance_pass(&mut queue.due, &queue.share).await?;
            if let Some(image) = self.next_rescan(&mut queue.due).await? {
                return Ok(Some(image));
            }
        }
        if let Some(image) = self.next_requested(&queue.share, taken).await? {
            return Ok(Some(image));
        }
        if let Some(image) = self.next_pushed(queue).await? {
            return Ok(Some(image));
        }
        self.advance_pass(&mut queue.due, &queue.share).await?;
        if let Some(image) = self.next_unscanned(&mut queue.due).await? {
            return Ok(Some(image));
        }
        queue.since_rescan = 0;
        self.next_rescan(&mut queue.due).await
    }

    /// Returns the image of the oldest scan request. This method reads all requests, because they are sorted by digest.
    /// If it read only the first few, new requests with lower digests could starve an old request. Reading all requests
    /// costs far less than the scan that follows.
    async fn next_requested(
        &self,
        share: &Share,
        taken: &BTreeSet<Image>,
    ) -> Result<Option<Image>> {
        let (share, taken) = (share.clone(), taken.clone());
        let oldest = move |view: &dyn MetadataView| {
            let mut oldest = None;
            resource::select::<Requests, ()>(view, None, usize::MAX, |request| {
                let image = parse_image_name(&request.name)
                    .filter(|image| share.covers(&image.0) && !taken.contains(image));
                let found = image.map(|image| (request.created, image));
                oldest = oldest.take().into_iter().chain(found).min();
                None
            })?;
            Ok(oldest.map(|(_, image)| image))
        };
        self.local.scan(oldest).await
    }

    /// Returns the oldest newly pushed image that is due for a scan.
    async fn next_pushed(&self, queue: &mut Queue) -> Result<Option<Image>> {
        loop {
            while let Some((name, digest)) = queue.pushed.pop_front() {
                if self.due_since_ms(&name, digest).await?.is_some() {
                    return Ok(Some((name, digest)));
                }
            }
            let cursor = queue.events.unwrap_or_default();
            let page = self
                .local
                .look(|view| event::after(view, cursor, BATCH, event::adds_image))?;
            for event in &page.events {
                if let (Some(name), Ok(digest)) =
                    (event::repository(event), Digest::parse(&event.digest))
                    && queue.share.covers(&name)
                    && !self.rules(&name)?.scans.is_empty()
                {
                    let images = self.images(&name, digest).await?;
                    queue
                        .pushed
                        .extend(images.into_iter().map(|image| (name.clone(), image)));
                }
            }
            queue.events = Some(page.cursor);
            if queue.pushed.is_empty() && page.events.len() < BATCH {
                return Ok(None);
            }
            tokio::task::yield_now().await;
        }
    }
}
