//! Changes to a prefetched image that set no tag: a late signature, another platform, a lifted placement rule.

use std::sync::Arc;

use metadata::event::{self, Event};
use metadata::ids::LogIndex;
use metadata::query;
use oci::Digest;

use super::PAGE;
use super::image::EdgeImage;
use crate::{Registry, Result};

impl Registry {
    /// True if an entry after `since` and up to `through` extended a chosen image.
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
                    // An import has no event for each referrer.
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

    /// The event's manifest, if it is a referrer or fills a gap in an index.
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
