//! Prefetches content that becomes available although no tag is set. Examples are a signature or a platform that is
//! pushed after its image, and an image that a changed placement rule allows on this edge.

use std::sync::Arc;

use metadata::event::{self, Event};
use metadata::ids::LogIndex;
use metadata::query;
use oci::Digest;

use super::PAGE;
use super::image::EdgeImage;
use crate::{Registry, Result};

impl Registry {
    /// Prefetches the referrers and platforms that were added to prefetched images after the log index `since`, up to
    /// `through`. Returns true if there were any.
    pub(super) async fn follow_events(
        self: &Arc<Self>,
        since: LogIndex,
        through: LogIndex,
    ) -> Result<bool> {
        let (mut cursor, end) = self
            .look(|view| {
                Ok((
                    event::cursor_at(view, since)?,
                    event::cursor_at(view, through)?,
                ))
            })?
            .value;
        let mut is_any = false;
        while cursor < end {
            let page = self
                .look(|view| event::after(view, cursor, PAGE, |event| event.sequence <= end))?
                .value;
            for event in &page.events {
                match event.action.as_str() {
                    // Rescan all tags, because these events do not name each affected manifest. An import, for example,
                    // has no event for each referrer.
                    "placement.set" | "content.publish" => self.warming.rescan.notify_one(),
                    "manifest.push" | "manifest.restore" => {
                        if let Some(image) = self.extension(event)? {
                            is_any = true;
                            self.fetch_or_postpone(image).await;
                        }
                    }
                    _ => {}
                }
            }
            cursor = if page.events.is_empty() {
                end
            } else {
                page.cursor
            };
            tokio::task::yield_now().await;
        }
        Ok(is_any)
    }

    /// Returns the image to prefetch when an untagged manifest is pushed. If the manifest is a referrer, this is the
    /// manifest itself. Otherwise it is an index that lists the manifest.
    fn extension(&self, event: &Event) -> Result<Option<EdgeImage>> {
        let name =
            event::repository(event).filter(|name| event.tags.is_empty() && self.is_chosen(name));
        let Some((name, digest)) = name.zip(Digest::parse(&event.digest).ok()) else {
            return Ok(None);
        };
        let root = self.look(|view| {
            if query::manifest(view, &name, &digest)?
                .is_some_and(|manifest| manifest.subject.is_some())
            {
                return Ok(Some(digest));
            }
            Ok(query::referencing(view, &name, &digest, 1)?.pop())
        })?;
        Ok(root.value.map(|root| self.edge_image(name, root)))
    }
}
